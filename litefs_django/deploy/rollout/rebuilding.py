"""Checks the data with which new machines start, before a release serves it (DESIGN.md, "Going back").

They must not start empty in place of a site whose backup they have not found, or with data that does not fit the code.
"""

import json
import shlex
from typing import Any

from litefs_django.conf.settings import DIRECTORIES_DATABASE
from litefs_django.data.moments import format_moment
from litefs_django.db.used_ids import MAY_BE_REUSED
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout.old_secrets import IN_THE_DATA

_MARKER = "new-site"  # a file in CONFIG
_NOT_STARTED = "Nothing was migrated or served."
_COST_OF_NEW_KEY = (
    "With another key, all users are logged out, signed links to uploads fail, also in stored text, and encrypted "
    "data is unreadable."
)


def mark_as_new_site(cluster: Cluster) -> None:
    """Record that the owner has named a new site, so that an interrupted deploy continues without arguments."""
    cluster.each(lambda machine: machine.change("write", str(cluster.layout.CONFIG / _MARKER), data=b"yes"))


def _is_new_site(cluster: Cluster) -> bool:
    return any(cluster.each(lambda machine: machine.ask("content", str(cluster.layout.CONFIG / _MARKER))).values())


def has_copied_data(cluster: Cluster) -> bool:
    """Return True if the machines' data is from an earlier attempt of a first deploy, and not from a backup."""
    return _is_new_site(cluster) and not _restored_moments(cluster)


def refuse_unless_new_site(cluster: Cluster, backup: str) -> None:
    """Stop the nodes and raise DeployError, unless the site is new. They try the restore again at their next start."""
    if _is_new_site(cluster):
        return
    cluster.each(lambda machine: machine.change("stop"))
    deploy = cluster.deploy
    arguments = [deploy.domains[0], *(deploy.machines[name] for name in deploy.data_nodes)]
    arguments += [f"--witness={deploy.machines[name]}" for name in deploy.witnesses]
    raise DeployError(
        f"The machines are new, and have found no backup in {backup}. Nothing was copied, migrated or served.\n"
        f'To restore the site, correct LITEFS["BACKUP"] or its credentials in {deploy.env_file}, and deploy again.\n'
        "If this is a new site, add its domain and machines to the command:\n"
        f"manage.py litefs_deploy {shlex.join(arguments)}"
    )


def _restored_moments(cluster: Cluster) -> dict[str, float]:
    """Return the Unix time of each restored database's last transaction. Any node may have restored it."""
    path = str(cluster.layout.RESTORED_MOMENTS)
    texts = cluster.each(lambda machine: machine.ask("content", path), cluster.data_nodes)
    moments: dict[str, float] = {}
    for text in texts.values():
        try:
            restored = json.loads(text)
        except ValueError:
            # This node has restored nothing.
            continue
        for file, moment in restored.items():
            moments[file] = max(moment, moments.get(file, 0))
    return moments


def note_moments(cluster: Cluster, console: Console) -> None:
    """Print the moment of each restored database, and what its loss of writes means."""
    moments = _restored_moments(cluster)
    for file, moment in moments.items():
        what = "the database of the uploads and other shared files" if file == DIRECTORIES_DATABASE.name else file
        console.note(f"Restored {what} as it was after its last transaction at {format_moment(moment)}.")
    if moments:
        console.note(f"Any writes that had not reached the backup are lost. {MAY_BE_REUSED}")
        console.note(IN_THE_DATA)


def check_restored(cluster: Cluster, console: Console, release: Release, *, replaces_secrets: bool) -> None:
    """Print the moment. Raise DeployError unless the release's migrations and key fit the data, or the owner agrees."""
    note_moments(cluster, console)
    primary = cluster.wait_for_primary()
    found = primary.task(release.id, "inspect_restored", generated_key=primary.facts.secret_key)
    _check_migrations(console, found)
    if cluster.newest is None:  # otherwise, a witness has survived, and the deploy has compared its secrets
        _check_key(console, found["has_same_key"], cluster.deploy.env_file, has_approval=replaces_secrets)


def _check_migrations(console: Console, found: dict[str, Any]) -> None:
    """Compare the migrations in the result of `inspect_restored`. Ask if the checkout is older than the data."""
    if found["other_apps"]:
        console.note(
            f"Warning: the backup has tables of apps that this release lacks: {', '.join(found['other_apps'])}. Unless "
            "you have removed these apps, this checkout is older than the site."
        )
    if found["pending"]:
        console.note(f"Migrations that the backup lacks, and this release applies: {', '.join(found['pending'])}.")
    if not found["later"]:
        return
    problem = f"The backup has migrations that this release lacks: {', '.join(found['later'])}. Its queries may fail."
    if found["endangered_columns"]:
        problem += f" Its own migrations may erase these columns: {', '.join(found['endangered_columns'])}."
    console.insist(
        f"{problem} {_NOT_STARTED} Deploy the version that the site ran last. If a rollback has left these migrations "
        "applied, confirm this deploy in a terminal.",
        "Deploy nevertheless",
    )


def _check_key(console: Console, has_same_key: bool | None, env_file: str, *, has_approval: bool) -> None:
    """Ask before the site starts with another SECRET_KEY. `has_same_key` is None if the backup does not show it."""
    if has_same_key is None:
        console.note(f"Warning: the backup does not show whether the site had this SECRET_KEY. {_COST_OF_NEW_KEY}")
        if not has_approval:
            console.confirm("Start the site with this key")
    elif not has_same_key:
        console.note(f"Warning: the backup's data was used with another SECRET_KEY. {_COST_OF_NEW_KEY}")
        if not has_approval and not console.agrees("Start the site with this key nevertheless"):
            raise DeployError(
                f"{_NOT_STARTED} Put the site's last SECRET_KEY into {env_file}, and deploy again. If that key is lost "
                "or has leaked, add --replace-secrets."
            )


def record_key(cluster: Cluster, console: Console, release: Release) -> None:
    """Store a hash of SECRET_KEY in the backup, for a later rebuild. A failure only causes a warning."""
    try:
        cluster.wait_for_primary().task(release.id, "record_key")
    except DeployError as error:
        console.note(f"Warning: the hash of SECRET_KEY in the backup is not updated until the next deploy. {error}")
