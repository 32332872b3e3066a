"""Tries a release's migrations on a copy, and tells the user what they mean for the site."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from django.template.defaultfilters import filesizeformat

from litefs_django.deploy import layout
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines import health
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout.holding import can_serve_reads
from litefs_django.deploy.rollout.installing import page_arguments

_ERROR = 2  # an estimate can be wrong by this factor
_LOCK_TIMEOUT = 10.0  # seconds that a write of a running server waits for a transaction, by default
SHORT_LOCK = 2.0  # seconds; beside a longer transaction, waiting writes would take all threads


@dataclass(frozen=True, slots=True)
class Migrations:
    """`aliases` are those of the databases that they change."""

    names: list[str]
    aliases: list[str]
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
            found = primary.task(release.id, "rehearse", **page_arguments(release))
        except DeployError as error:
            raise DeployError(f"{error}\n\nThe rehearsal has failed. The database is unchanged.") from error
    report(cluster, console, release, found)
    if not found["names"]:
        if move_seconds is not None:
            _confirm(console, _announce_hold(cluster, console, found["pause"] + move_seconds))
        return None
    holds = move_seconds is not None or needs_hold(found, keeps_serving=keeps_serving)
    if not found["is_measured"]:
        warnings = ["the migrations may fail on the real database, and writes will wait for an unknown time."]
    elif holds:
        warnings = _announce_hold(cluster, console, found["pause"] + (move_seconds or 0))
    else:
        warnings = _announce_lock(console, found)
    if found["obstacles"]:
        warnings.append(f"a rollback will not be possible: {'; '.join(found['obstacles'])}.")
    _confirm(console, warnings)
    return Migrations(found["names"], found["aliases"], holds)


def _confirm(console: Console, warnings: Sequence[str]) -> None:
    for warning in warnings:
        console.note(f"Warning: {warning}")
    if warnings:
        console.confirm("Continue")


def report(cluster: Cluster, console: Console, release: Release, found: dict[str, Any]) -> None:
    """Print the result of a rehearsal. Raise DeployError if the release has new flaws, or its migrations cannot run."""
    health.refuse_new_flaws(cluster, release, found["flaws"])
    if found["names"]:
        result = f"{found['seconds']:.1f} s on the copy" if found["is_measured"] else "not tried"
        console.note(f"Migrations: {', '.join(found['names'])} ({result})")
    for sentence in found.get("untried", ()):
        console.note(f"Warning: {sentence}")
    if lost := found.get("lost_columns"):
        verb = "would" if found["is_measured"] else "may"
        problem = (
            f"These migrations {verb} erase columns that this release lacks, with their data: {', '.join(lost)}. The "
            f"database has migrations that this release lacks, as after a rollback: {', '.join(found['unknown'])}. "
            "They would still count as applied. Add their files and fields to this release, run makemigrations "
            "--merge, and deploy again."
        )
        console.insist(problem, "Erase the columns")
    if found["names"]:
        require_space(cluster, found["space"], "The migrations need")


def needs_hold(found: dict[str, Any], *, keeps_serving: bool) -> bool:
    return not keeps_serving and not (found["are_additions"] and found["lock"] < SHORT_LOCK)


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
    """Return the warnings."""
    if serves_reads(cluster):
        what = "writes"
        console.note(f"Writes will wait for about {math.ceil(seconds)} s. Pages that only read are served meanwhile.")
    else:
        what = "requests"
        console.note(
            f"All requests will wait for about {math.ceil(seconds)} s: the running release cannot serve reads."
        )
    if seconds * _ERROR <= layout.MAX_WAIT:
        return []
    verb = "will" if seconds > layout.MAX_WAIT else "may"
    return [f"some {what} {verb} fail. After {layout.MAX_WAIT} s, they get the status 503, and nothing is saved."]


def _announce_lock(console: Console, found: dict[str, Any]) -> list[str]:
    """Return the warnings."""
    if found["lock"] * _ERROR <= _LOCK_TIMEOUT:
        console.note("The running release serves during the migrations.")
        return []
    return [
        f"a migration locks the database for about {math.ceil(found['lock'])} s, so requests may fail with the status "
        "500. Without --keep-serving, reads continue and writes wait."
    ]
