"""Tries a release's migrations on a copy, and tells the user what they mean for the site."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from django.template.defaultfilters import filesizeformat

from litefs_django._litefs.config.settings import DEFAULT_FORWARDING_TIMEOUT
from litefs_django._litefs.system.json_records import from_json
from litefs_django.deploy import layout
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines import health
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout.holding import can_serve_reads
from litefs_django.deploy.rollout.installing import page_arguments

_MARGIN = 2  # an estimate can be wrong by this factor
_LOCK_TIMEOUT = DEFAULT_FORWARDING_TIMEOUT / 2  # seconds; the default of "timeout" in db/backends/sqlite3/base.py
SHORT_LOCK = 2.0  # seconds; beside a longer transaction, waiting writes would take all threads


@dataclass(frozen=True, kw_only=True)
class Rehearsal:
    """The result of the task `rehearse`, in on_machine/rehearsal.py. Times are in seconds."""

    names: Sequence[str]  # of the new migrations
    aliases: Sequence[str] = ()  # of the databases that they change
    are_additions: bool = False
    obstacles: Sequence[str] = ()  # to a rollback
    flaws: Mapping[str, str] = field(default_factory=dict)  # of the page
    untried: Sequence[str] = ()  # sentences about what could not run in isolation
    lost_columns: Sequence[str] = ()
    unknown: Sequence[str] = ()  # the applied migrations that the release lacks
    is_measured: bool = False
    seconds: float = 0  # on the copy
    pause: float = 0  # the estimate for a hold
    lock: float = 0  # the estimate for the longest transaction
    space: int = 0  # bytes

    def needs_hold(self, *, keeps_serving: bool) -> bool:
        are_quick_additions = self.are_additions and self.lock < SHORT_LOCK
        return not keeps_serving and not are_quick_additions


class Migrations(NamedTuple):
    """The migrations that a deploy will apply. `aliases` are those of the databases that they change."""

    names: Sequence[str]
    aliases: Sequence[str]
    needs_hold: bool


def rehearse(
    cluster: Cluster, console: Console, release: Release, *, keeps_serving: bool, move_seconds: float | None = None
) -> Migrations | None:
    """Try the new migrations, and return them, or None. Raise DeployError if they cannot run, or the user cancels.

    `move_seconds` is the time for the last step of a move of the uploads, which always needs a hold.
    """
    primary = cluster.wait_for_primary()
    with console.step("Trying the migrations on a copy of the database"):
        try:
            found = from_json(Rehearsal, primary.task(release.id, "rehearse", **page_arguments(release)))
        except DeployError as error:
            raise DeployError(f"{error}\n\nThe rehearsal has failed. The database is unchanged.") from error
    report(cluster, console, release, found)
    if not found.names:
        if move_seconds is not None:
            _confirm(console, _announce_hold(cluster, console, found.pause + move_seconds))
        return None
    holds = move_seconds is not None or found.needs_hold(keeps_serving=keeps_serving)
    if not found.is_measured:
        warnings = ["the migrations may fail on the real database, and writes will wait for an unknown time."]
    elif holds:
        warnings = _announce_hold(cluster, console, found.pause + (move_seconds or 0))
    else:
        warnings = _announce_lock(console, found)
    if found.obstacles:
        warnings.append(f"a rollback will not be possible: {'; '.join(found.obstacles)}.")
    _confirm(console, warnings)
    return Migrations(found.names, found.aliases, holds)


def _confirm(console: Console, warnings: Sequence[str]) -> None:
    for warning in warnings:
        console.note(f"Warning: {warning}")
    if warnings:
        console.confirm("Continue")


def report(cluster: Cluster, console: Console, release: Release, found: Rehearsal) -> None:
    """Print the result of a rehearsal. Raise DeployError if the release has new flaws, or its migrations cannot run."""
    health.refuse_new_flaws(cluster, release, found.flaws)
    if found.names:
        result = f"{found.seconds:.1f} s on the copy" if found.is_measured else "not tried"
        console.note(f"Migrations: {', '.join(found.names)} ({result})")
    for sentence in found.untried:
        console.note(f"Warning: {sentence}")
    if lost := found.lost_columns:
        verb = "would" if found.is_measured else "may"
        problem = (
            f"These migrations {verb} erase columns that this release lacks, with their data: {', '.join(lost)}. The "
            f"database has migrations that this release lacks, as after a rollback: {', '.join(found.unknown)}. "
            "They would still count as applied. Add their files and fields to this release, run makemigrations "
            "--merge, and deploy again."
        )
        console.insist(problem, "Erase the columns")
    if found.names:
        require_space(cluster, found.space, "The migrations need")


def serves_reads(cluster: Cluster) -> bool:
    return all(can_serve_reads(machine) for machine in cluster.running if not machine.is_witness)


def require_space(cluster: Cluster, size: int, subject: str, machines: Sequence[Machine] | None = None) -> None:
    """Raise DeployError unless each node has this many bytes free, and some to spare."""
    needed = size + layout.SPARE_SPACE
    free = cluster.each(lambda machine: int(machine.ask("free_space")), machines or cluster.data_nodes, may_die=True)
    lacking = [f"{machine.name} has {filesizeformat(space)}" for machine, space in free.items() if space < needed]
    if lacking:
        raise DeployError(
            f"{subject} {filesizeformat(needed)} of free disk space, but {' and '.join(lacking)}. The "
            "database is unchanged. Free space or enlarge the disk, and run the command again."
        )


def _announce_hold(cluster: Cluster, console: Console, seconds: float) -> list[str]:
    """Say how long visitors will wait. Return the warnings, which need the owner's consent."""
    if serves_reads(cluster):
        what = "writes"
        console.note(f"Writes will wait for about {math.ceil(seconds)} s. Pages that only read are served meanwhile.")
    else:
        what = "requests"
        console.note(
            f"All requests will wait for about {math.ceil(seconds)} s: the running release cannot serve reads."
        )
    if seconds * _MARGIN <= layout.MAX_WAIT:
        return []
    verb = "will" if seconds > layout.MAX_WAIT else "may"
    return [f"some {what} {verb} fail. After {layout.MAX_WAIT} s, they get the status 503, and nothing is saved."]


def _announce_lock(console: Console, found: Rehearsal) -> list[str]:
    """Say that the site keeps serving, or return a warning if a migration would lock it out."""
    if found.lock * _MARGIN <= _LOCK_TIMEOUT:
        console.note("The running release serves during the migrations.")
        return []
    return [
        f"a migration locks the database for about {math.ceil(found.lock)} s, so requests may fail with the status "
        "500. Without --keep-serving, reads continue and writes wait."
    ]
