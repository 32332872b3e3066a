"""Returns the site's databases to a moment of their backup."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from litefs_django.deploy import layout
from litefs_django.deploy.cluster import Cluster
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.holding import await_servers, holding, wait_for_replication
from litefs_django.deploy.machine import Machine
from litefs_django.deploy.rollout import Rollout

_TITLE = "Replacing the data, while writes wait"


def restore(cluster: Cluster, console: Console, moment: str, temporary: Path) -> None:
    primary = cluster.require_primary("--restore")
    current, previous = primary.facts["current"], primary.facts["previous"]

    def replace() -> None:
        for file in found["files"]:
            console.note(
                primary.manage("litefs_import", "--noinput", "--", file, f"{layout.RESTORED}/{Path(file).name}")
            )
        wait_for_replication(cluster, console)

    try:
        with console.step("Reading the backup"):
            found = primary.task(current, "restore_copies", moment=moment)
            lacks_migrations = not _fits(primary, current)
            goes_back = lacks_migrations and bool(previous) and _fits(primary, previous)
        console.note("\n".join(found["lines"]))
        if goes_back:
            console.note(f"That was before the migrations of release {current}, so the site returns to {previous}.")
        elif lacks_migrations:
            console.note(f"Warning: release {current} will apply its later migrations to this data again.")
        console.confirm(f"Replace the site's data, and keep the present data on {primary.name}")
        if goes_back:
            Rollout(cluster, console, temporary).roll_back_with(_TITLE, replace)
        else:
            with console.step(_TITLE):
                with holding(cluster, console, cluster.running):
                    replace()
                await_servers(cluster, cluster.running)
    finally:
        with suppress(DeployError):
            primary.change("run", current, "rm", "-rf", str(layout.RESTORED))


def _fits(machine: Machine, release: str) -> bool:
    """Return True if the restored copies have all migrations of this release."""
    variables = [f"{name}={value}" for name, value in layout.offline_variables(layout.RESTORED).items()]
    try:
        machine.change("run", release, "env", *variables, "python", "manage.py", "litefs_migrate", "--check")
    except Unreachable:
        raise
    except DeployError:
        return False
    return True
