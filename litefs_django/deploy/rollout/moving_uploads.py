"""The steps that move a site's uploads from its database into the shared MEDIA_ROOT (DESIGN.md, "Shared files")."""

from dataclasses import replace
from pathlib import Path

from django.template.defaultfilters import pluralize

from litefs_django.deploy.console import Console
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.preflight import require_space
from litefs_django.deploy.node_settings import MEDIA
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout.holding import wait_for_replication

AFTER_FAILURE = "The uploads are in the shared directory now. The site lacks them until a deploy succeeds."


def hidden_directories(deployed: Release, release: Release) -> list[str]:
    """Return the shared directories whose files the site would no longer see with `release`."""
    hidden = {name for name in deployed.shared if name not in release.shared}
    if deployed.shares_uploads and not release.shares_uploads:
        hidden.add(MEDIA)
    return sorted(hidden)


def check_sharing(console: Console, deployed: Release, release: Release, question: str) -> None:
    """Ask before the release hides a shared directory."""
    if hidden := hidden_directories(deployed, release):
        console.insist(
            f"Release {release.id} does not use the shared directory {', '.join(hidden)}, so the site would lack the "
            "files in it. The machines keep these files. To get them, run `litefs_deploy download DIRECTORY`.",
            question,
        )


def check_uploads(cluster: Cluster, release: Release, copies: Path | None = None) -> bool:
    """Return True if the databases, or their `copies`, have uploads. Raise DeployError if these cannot be moved."""
    primary = cluster.wait_for_primary()
    if copies is None:
        size = primary.task(release.id, "check_uploads")
    else:
        size = primary.task_on_copies(release.id, copies, "check_uploads")
    if size is None:
        return False
    require_space(cluster, 2 * size, "The move of the uploads needs")  # with the transaction files
    return True


def move_uploads(cluster: Cluster, console: Console, release: Release) -> None:
    """Move the uploads during a hold, before the switch to this release."""
    # If the deploy ends before the switch, no server may start with a release that looks for them in the database.
    deployed = [machine for machine in cluster.data_nodes if machine.facts.generation]
    cluster.each(lambda machine: machine.change("pin"), deployed, may_die=True)
    count = cluster.wait_for_primary().task(release.id, "move_uploads")
    wait_for_replication(cluster, console)
    console.note(
        f"Moved {count} upload{pluralize(count)} into the shared directory. To free their space in the database, run "
        "`litefs_deploy shrink`."
    )


def without_page(release: Release) -> Release:
    """Return the release for a trial or a rehearsal before the move. Its page may need the uploads."""
    return replace(release, check_path="")
