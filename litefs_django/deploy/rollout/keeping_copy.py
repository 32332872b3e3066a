"""Keeps a copy of the databases from before a deploy's migrations (DESIGN.md, "Kept copies")."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout.trying import Migrations
from litefs_django.system.threads import run_in_thread


def rehearse_with_copy(
    cluster: Cluster, console: Console, release: Release, rehearse: Callable[[], Migrations | None], *, has_backup: bool
) -> Migrations | None:
    """Return the result of `rehearse`. Meanwhile, a replica makes the copy, so that the deploy need not wait for it."""
    primary = cluster.wait_for_primary()
    replicas = [machine for machine in cluster.running if machine is not primary and not machine.is_witness]
    replicas.sort(key=lambda machine: machine.name not in cluster.status.standbys)
    machine = replicas[0] if replicas else primary
    prepared = run_in_thread(partial(_prepare, machine, release))
    migrations = rehearse()
    if migrations is None:
        return None
    attempts: dict[Machine, Callable[[], str]] = {machine: prepared.result}
    attempts.setdefault(primary, partial(_prepare, primary, release))
    errors = []
    for machine, prepare in attempts.items():
        try:
            name = prepare()
            # Only now, so that refused deploys do not displace the copies of earlier ones.
            machine.change("confirm_copy", name)
        except DeployError as error:
            if isinstance(error, Unreachable) and machine is primary:
                raise
            errors.append(str(error))
        else:
            note_copy(console, machine, name)
            return migrations
    warn_of_missing_copy(console, "\n".join(errors), is_harmless=has_backup or migrations.are_additions)
    return migrations


def _prepare(machine: Machine, release: Release) -> str:
    # The copy is not made in a step, because a machine runs only one at a time, and the primary's is the rehearsal.
    return str(machine.ask_task(release.id, "prepare_copy"))


def note_copy(console: Console, machine: Machine, name: str) -> None:
    console.note(f"{machine.name} keeps the data from before the migrations: `{console.command('restore', name)}`")


def warn_of_missing_copy(console: Console, reason: str, *, is_harmless: bool) -> None:
    console.note(f"Warning: no copy of the data from before the migrations was kept. {reason}")
    if not is_harmless:
        console.confirm_loss("The site has no backup, so what the migrations change cannot be restored. Continue")
