"""Keeps a copy of the databases from before a deploy's migrations (DESIGN.md, "Kept copies")."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine, names
from litefs_django.deploy.packing.release import Release

_HOLDERS = 2  # so that the copy survives the loss of a machine


class MigrationCopy:
    """The copy from before the migrations. Requests never wait for it, so it takes three steps:

    1. `make` copies the databases while the site runs.
    2. `mark` reads their positions just before the migrations, which is quick.
    3. `complete` adds the transactions up to these positions, once the migrations have ended.

    Without the first step, the others do nothing. If the deploy ends after it, the copies of that moment remain.
    """

    def __init__(self, cluster: Cluster, console: Console, release: Release) -> None:
        self._cluster = cluster
        self._console = console
        self._release = release
        self._names: dict[Machine, str] = {}  # of the copy on each machine that has one
        self._databases: set[str] = set()  # their file names
        self._moment: dict[str, Any] | None = None  # the arguments of the task `advance_copy`

    def make(self, *, is_optional: bool) -> None:
        """Let two machines copy the databases. Unless `is_optional`, ask the owner if none can."""
        cluster = self._cluster
        primary = cluster.wait_for_primary()
        # The primary comes last, because it serves the visitors.
        candidates = [machine for machine in cluster.running if not machine.is_witness]
        candidates.sort(key=lambda machine: machine is primary)
        wanted = min(_HOLDERS, len(cluster.deploy.data_nodes))
        errors: dict[Machine, str] = {}
        with self._console.step("Keeping a copy of the database"):
            while candidates and len(self._names) < wanted:
                count = wanted - len(self._names)
                chosen = candidates[:count]
                candidates = candidates[count:]
                errors |= cluster.each(self._make_on, chosen, may_die=primary not in chosen)
        reasons = "\n".join(filter(None, errors.values()))
        if not self._names:
            warn_of_missing_copy(self._console, reasons, is_harmless=is_optional)
        elif len(self._names) < wanted:
            self._console.note(f"Warning: only {names(self._names)} has the copy. {reasons}".strip())

    def _make_on(self, machine: Machine) -> str:
        """Return the error, or ""."""
        try:
            copy = machine.task(self._release.id, "keep_before_migration")
        except Unreachable:
            raise
        except DeployError as error:
            return str(error)
        self._names[machine] = copy["name"]
        self._databases.update(copy["databases"])
        return ""

    def mark(self) -> None:
        """Read the moment that the copy should have. In a hold, call this once no server runs."""
        primary = self._cluster.primary
        if not self._names or primary is None:
            return
        databases = sorted(self._databases)
        # A failure must not prolong the hold. `complete` reports that the copy is older.
        with suppress(DeployError, ValueError):
            second, *positions = primary.ask("moment_of_primary", *databases).split()
            self._moment = {"second": int(second), "positions": dict(zip(databases, positions, strict=True))}

    def complete(self) -> None:
        """Bring the copies to the marked moment, and say where they are. A failure only causes a warning."""
        if not self._names:
            return
        holders = [machine for machine in self._cluster.machines if machine in self._names]
        if self._moment is None:
            errors = dict.fromkeys(holders, "The primary has not reported its last write.")
        else:
            with self._console.step("Adding the last writes to the copy"):
                errors = self._cluster.each(self._advance_on, holders)
        current = [machine for machine, error in errors.items() if not error]
        if current:
            note_copy(self._console, current, self._names[current[0]])
        for machine, error in errors.items():
            if error:
                copy = f"the copy {self._names[machine]} on {machine.name}"
                self._console.note(f"Warning: {copy} may lack the last writes before the migrations. {error}")

    def _advance_on(self, machine: Machine) -> str:
        """Return the error, or ""."""
        try:
            name = machine.task(self._release.id, "advance_copy", name=self._names[machine], **self._moment or {})
        except DeployError as error:
            return str(error)
        self._names[machine] = name
        return ""


def note_copy(console: Console, machines: Sequence[Machine], name: str) -> None:
    command = console.command("restore", name)
    console.note(f"The data from before the migrations is kept on {names(machines)}: `{command}`")


def warn_of_missing_copy(console: Console, reason: str, *, is_harmless: bool) -> None:
    console.note(f"Warning: no copy of the data from before the migrations was kept. {reason}")
    if not is_harmless:
        console.confirm_loss("The site has no backup, so what the migrations change cannot be restored. Continue")
