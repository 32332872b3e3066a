"""The machines together: which of them answer, what they run, and whether the cluster is ready for the next step."""

from __future__ import annotations

import getpass
import secrets
import socket
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import wait
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any, TypeVar

from litefs_django._litefs.databases.positions import Position
from litefs_django._litefs.health.rules import Problem
from litefs_django._litefs.system.json_fields import known_fields
from litefs_django._litefs.system.threads import run_in_thread
from litefs_django.deploy.configuration import DeploySettings
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machine import Machine

T = TypeVar("T")

_HEALTH_TIMEOUT = 60.0  # seconds


class Cluster:
    """`machines` are those that answer, `absent` the others. `status` is the last JSON of litefs_status, or empty.

    `is_recovering` is True if the owner has given up the data that only lost machines have.
    """

    def __init__(self, deploy: DeploySettings, console: Console) -> None:
        self.deploy = deploy
        self.machines = [Machine(name, to, is_witness=name in deploy.witnesses) for name, to in deploy.machines.items()]
        self.absent: dict[Machine, Unreachable] = {}
        self.status: Mapping[str, Any] = {}
        self.is_recovering = False
        self._console = console
        self.lock: Callable[[Machine], None] = lambda machine: None  # takes a lock again, after a reboot

    def connect(self, stack: ExitStack | None = None) -> None:
        """Read the facts of the machines. With a `stack`, lock them until it closes."""
        if stack is not None:
            self.lock = partial(Machine.lock, token=secrets.token_hex(8), owner=_owner(), stack=stack)

        def connect(machine: Machine) -> None:
            try:
                machine.address  # noqa: B018
                if stack is not None:
                    self.lock(machine)
                machine.read_facts()
            except Unreachable as error:
                self.absent[machine] = error

        # One machine decides between two deploys that begin together. The other one stops there.
        rest = sorted(self.machines, key=lambda machine: machine.name)
        while rest and stack is not None and len(self.absent) == len(self.machines) - len(rest):
            connect(rest.pop(0))
        self.each(connect, rest)
        self.machines = [machine for machine in self.machines if machine not in self.absent]

    def find(self, name: str) -> Machine:
        """Return the machine of this name. Raise DeployError if there is none, or if it does not answer."""
        for machine in (*self.machines, *self.absent):
            if machine.name == name:
                if machine in self.absent:
                    raise DeployError(str(self.absent[machine]))
                return machine
        raise DeployError(f"There is no node {name!r}. Choose from: {', '.join(self.deploy.machines)}.")

    def require_primary(self, option: str) -> Machine:
        self.wait_until_healthy([])
        assert self.primary is not None
        self.require_this_version(self.primary, option)
        return self.primary

    def require_all(self, option: str) -> None:
        """Raise DeployError unless all nodes run this version of litefs_django, and are in sync."""
        if down := [*self.absent, *(each for each in self.machines if each not in self.running)]:
            raise DeployError(f"{option} needs all nodes, but {down[0]} is down. Start it, or replace it.")
        for machine in self.machines:
            self.require_this_version(machine, option)
        self.wait_until_healthy(self.machines)

    def require_this_version(self, machine: Machine, option: str) -> None:
        if not machine.is_up_to_date:
            raise DeployError(f"{option} needs this version of litefs_django on {machine.name}. Deploy first.")

    def has_majority(self, machines: Iterable[Machine]) -> bool:
        return 2 * sum(machine.name in self.members for machine in machines) > len(self.members)

    def successor(self, machines: Iterable[Machine]) -> Machine:
        """Return the best primary among these: the present one, a standby, or the one with the most transactions."""

        def rank(machine: Machine) -> tuple[bool, bool, int]:
            txids = (Position.parse(each).txid for each in self._node(machine.name)["positions"].values())
            return machine is self.primary, machine.name in self.status.get("standbys", ()), sum(txids)

        candidates = [each for each in machines if self._node(each.name).get("candidate") and each.name in self.members]
        if not candidates:
            raise DeployError("No remaining node that runs can be the primary.")
        return max(candidates, key=rank)

    def each(
        self, function: Callable[[Machine], T], machines: Iterable[Machine] | None = None, *, may_die: bool = False
    ) -> dict[Machine, T]:
        """Call a function for all machines at once. With `may_die`, go on without a minority that is unreachable."""
        chosen = [each for each in (self.machines if machines is None else machines) if each not in self.absent]
        futures = {machine: run_in_thread(partial(function, machine)) for machine in chosen}
        wait(futures.values())
        results = {}
        for machine, future in futures.items():
            try:
                results[machine] = future.result()
            except Unreachable as error:
                if not may_die or 2 * (len(self.machines) - 1) <= len(self.deploy.machines):
                    raise
                self.absent[machine] = error
                self.machines.remove(machine)
                self._console.note(f"{error}\nContinuing without {machine.name}.")
        return results

    @property
    def data_nodes(self) -> list[Machine]:
        return [machine for machine in self.machines if not machine.is_witness]

    @property
    def newest(self) -> Machine | None:
        """A machine that has taken part in the last deploy; None before the first one."""
        return max((each for each in self.machines if each.generation), key=lambda each: each.generation, default=None)

    @property
    def running(self) -> list[Machine]:
        """The machines whose node answers, the primary last."""
        return sorted((each for each in self.machines if self.answers(each.name)), key=lambda it: it is self.primary)

    @property
    def primary(self) -> Machine | None:
        return next((machine for machine in self.machines if self._node(machine.name).get("role") == "primary"), None)

    @property
    def members(self) -> Sequence[str]:
        """The nodes that vote. In a new cluster, these are all."""
        return list((self.status.get("lease") or {}).get("voters") or self.deploy.machines)

    def answers(self, name: str) -> bool:
        return bool(self._node(name).get("answers"))

    def _node(self, name: str) -> Mapping[str, Any]:
        return next((node for node in self.status.get("nodes", ()) if node["name"] == name), {})

    def read_status(self) -> None:
        """Ask the machines in turn, until one has a running node. Those with the newest settings come first."""
        self.status = {}
        for machine in sorted(self.machines, key=lambda each: (-each.generation, each is not self.primary)):
            with suppress(Unreachable):
                if (status := machine.read_status()).get("lease"):
                    self.status = status
                    return

    def wait_until_healthy(self, machines: Sequence[Machine], timeout: float = _HEALTH_TIMEOUT) -> None:
        """Wait until these machines are in sync with a primary. Other problems do not stop a deploy."""
        deadline = time.monotonic() + timeout
        while True:
            self.read_status()
            if self._is_healthy([machine.name for machine in machines if machine not in self.absent]):
                return
            if time.monotonic() > deadline:
                raise DeployError(f"The cluster is not healthy, so the command has stopped:\n{self.list_problems()}")
            time.sleep(0.3)

    def _is_healthy(self, names: Sequence[str]) -> bool:
        if self.primary is None or not all(map(self.answers, names)):
            return False
        voters = [name for name in names if name in self.members]
        candidates = [self._node(name) for name in voters if self._node(name)["candidate"]]
        has_standby = len(candidates) < 2 or self.status["alone_since"] is None
        is_in_sync = all(
            node["in_sync"] is not False and node["lag"] is not None for node in candidates if node["role"] == "replica"
        )
        return has_standby and is_in_sync and all(self.status["lease"]["voters"].get(name) for name in voters)

    @property
    def problems(self) -> list[Problem]:
        """The problems that litefs_status has found. Earlier releases give them no ids."""
        if "problems" in self.status:
            return [Problem(**known_fields(Problem, each)) for each in self.status["problems"]]
        return [Problem(reason) for reason in self.status.get("reasons", ["No node is running."])]

    def list_problems(self, *more: str) -> str:
        """Return the lines of litefs_status about what is not healthy, and those of `more` that it lacks."""
        texts = dict.fromkeys([*(problem.with_fix for problem in self.problems), *more])
        return "\n".join(f"- {text}" for text in texts)


def _owner() -> str:
    user = "someone"
    with suppress(OSError, KeyError):
        user = getpass.getuser()
    return f"{user} on {socket.gethostname()} since {datetime.now(UTC):%Y-%m-%d %H:%M:%S} UTC"
