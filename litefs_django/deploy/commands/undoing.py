"""Finds the command that undoes a restore (DESIGN.md, "The undo of a restore")."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from datetime import UTC, datetime

from litefs_django.deploy import layout
from litefs_django.deploy.common.intent import Intent
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.machine import Machine

_BACKUP_TIMEOUT = 30  # seconds
_KEPT = layout.STATE / "litefs/replaced"


def describe_undo(primary: Machine, intent: Intent, options: Sequence[str]) -> str:
    """Return the advice for a restore that has replaced the data. `options` choose the deployment."""
    copies = f"The machine that was the primary keeps the replaced data in {_KEPT}, for litefs_import."
    if not intent.undo_second:
        return f"Warning: the moment that undoes this restore was not recorded. {copies}"
    moment = datetime.fromtimestamp(intent.undo_second, UTC).isoformat(" ")
    command = shlex.join(["manage.py", "litefs_deploy", "restore", moment, *options])
    arguments = {"second": intent.undo_second, "databases": intent.databases, "timeout": _BACKUP_TIMEOUT}
    try:
        found = primary.ask_task(intent.target, "check_undo", **arguments)
    except DeployError as error:  # also for machine format 10, which lacks the task
        return f"Warning: the undo of this restore was not checked. {copies} Or try: {command}\n{error}"
    if found["error"]:
        return (
            f"Warning: the backup cannot undo this restore now: {found['error']} {copies} If the backup catches up, "
            f"try: {command}"
        )
    if found["unproved"]:
        return (
            f"Warning: an undo from the backup may lack the last writes to {', '.join(found['unproved'])}. {copies} "
            f"The nearest undo is: {command}"
        )
    if found["migrations"]:
        migrations = ", ".join(sorted(set(found["migrations"])))
        return f"To undo this restore, first deploy code with the migrations {migrations}. Then run: {command}"
    return f"To undo this restore, and all writes after it, run: {command}"
