"""The command that undoes a restore (DESIGN.md, "The undo of a restore")."""

import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from litefs_django.deploy.common.intent import Intent
from litefs_django.deploy.common.kept_copy import BEFORE_RESTORE, copy_name, is_copy_name
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.kept_copies import find_copies
from litefs_django.deploy.machines.machine import Machine
from litefs_django.system.json_records import from_json

_BACKUP_TIMEOUT = 30  # seconds


@dataclass(frozen=True, kw_only=True)
class _Check:
    """The result of the task `check_undo`, whose docstring describes the fields."""

    error: str
    unproved: Sequence[str]
    migrations: Sequence[str]


def describe_undo(cluster: Cluster, primary: Machine, intent: Intent, options: Sequence[str]) -> str:
    """Return the advice that undoes a restore. `options` choose the deployment in its command."""
    place = cluster.layout.STATE / "litefs/replaced"
    copies = f"The machine that was the primary keeps the replaced data in {place}, for litefs_import."
    if not intent.undo_second:
        return f"Warning: the moment that undoes this restore was not recorded. {copies}"
    moment = datetime.fromtimestamp(intent.undo_second, UTC).isoformat(" ")
    machine = primary
    if kept := find_copies(cluster).get(copy_name(BEFORE_RESTORE, intent.undo_second)):
        moment = kept.copy.name
        machine = kept.machines[0]
    command = shlex.join(["manage.py", "litefs_deploy", "restore", moment, *options])
    arguments = {"second": intent.undo_second, "databases": intent.databases, "timeout": _BACKUP_TIMEOUT}
    try:
        found = from_json(_Check, machine.ask_task(intent.target, "check_undo", **arguments))
    except DeployError as error:
        return f"Warning: the undo of this restore was not checked. {copies} Or try: {command}\n{error}"
    if found.error and is_copy_name(intent.moment):
        name = copy_name(BEFORE_RESTORE, intent.undo_second)
        return f"Warning: only the copy {name} undoes this restore, and its machine is unreachable. {copies}"
    if found.error:
        return (
            f"Warning: the backup cannot undo this restore now: {found.error} {copies} If the backup catches up, "
            f"try: {command}"
        )
    if found.unproved:
        return (
            f"Warning: an undo may lack the last writes to {', '.join(found.unproved)}. {copies} "
            f"The nearest undo is: {command}"
        )
    if found.migrations:
        migrations = ", ".join(sorted(set(found.migrations)))
        return f"To undo this restore, first deploy code with the migrations {migrations}. Then run: {command}"
    return f"To undo this restore, and all writes after it, run: {command}"
