"""Tries a machine's ports for visitors, at each address that visitors use.

A port that does not answer proves nothing by itself: this computer may lack IPv6, or reach the machine only through a
jump host. So it counts as closed only if another port at the same address answers.
"""

import errno
import socket
from collections.abc import Mapping
from concurrent.futures import Future, as_completed, wait
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from litefs_django.deploy import layout
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.machines.public_side import visitors_addresses
from litefs_django.system.threads import run_in_thread

HTTP_PORT = 80
PUBLIC_PORTS = (HTTP_PORT, layout.PUBLIC_PORT)
_SSH_PORT = 22
_TIMEOUT = 4.0  # seconds; long enough for two lost packets
_USUAL_ANSWER = 0.3
_DEPLOYED_SSH_TIMEOUT = 1.0  # an address that this computer cannot reach must not delay each deploy
_REJECTIONS = (errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.EACCES)  # the last is IPv6's "prohibited"


class ClosedPort(NamedTuple):
    """A port that is silent, or that refuses. Only if the machine listens does a refusal come from a firewall."""

    machine: Machine
    address: str
    port: int
    is_silent: bool
    tried_from: str = ""  # the name of another machine, or "" for this computer

    def __str__(self) -> str:
        verb = "drops connections to" if self.is_silent else "rejects"
        origin = f", tried from {self.tried_from}" if self.tried_from else ""
        return f"A firewall {verb} port {self.port} of {self.machine.name} at {self.address}{origin}."


class _Answer(Enum):
    ACCEPTED = auto()
    REFUSED = auto()
    SILENT = auto()
    NOT_SENT = auto()  # this computer has no route


def find_closed_ports(cluster: Cluster, machine: Machine) -> list[ClosedPort]:
    """Try all addresses at once. Raise DeployError only if ssh fails."""

    def try_address(address: str) -> list[ClosedPort]:
        closed = _try_from_here(machine, address)
        if closed is not None:
            return closed
        # Many computers lack IPv6. A call of ssh would slow down each deploy, so only a new machine gets one.
        if ":" in address and not machine.facts.generation:
            return _try_from_other_machine(cluster, machine, address)
        return []

    attempts = [run_in_thread(partial(try_address, address)) for address in _addresses(cluster, machine)]
    return [port for attempt in attempts for port in attempt.result()]


def _addresses(cluster: Cluster, machine: Machine) -> list[str]:
    return visitors_addresses(machine, cluster.deploy.domains, has_managed_records=bool(cluster.deploy.dns))


def _try_from_here(machine: Machine, address: str) -> list[ClosedPort] | None:
    """Return the closed ports; None if this computer does not reach the address."""
    attempts = {port: run_in_thread(partial(_connect, address, port, _TIMEOUT)) for port in PUBLIC_PORTS}
    wait(attempts.values(), _USUAL_ANSWER)
    # sshd comes second, because it logs each connection without a login, and may block their source.
    is_reached = _Answer.ACCEPTED in _answers_so_far(attempts) or _reaches_ssh(machine, address)
    if not is_reached and _answers_so_far(attempts).isdisjoint([_Answer.ACCEPTED, _Answer.REFUSED]):
        return None
    answers = {port: attempt.result() for port, attempt in attempts.items()}
    if not is_reached and set(answers.values()) == {_Answer.REFUSED}:  # this computer's network may refuse all
        return None
    return [
        ClosedPort(machine, address, port, is_silent=answer is _Answer.SILENT)
        for port, answer in answers.items()
        if answer in (_Answer.SILENT, _Answer.REFUSED)
    ]


def _answers_so_far(attempts: Mapping[int, Future[_Answer]]) -> set[_Answer]:
    return {attempt.result() for attempt in attempts.values() if attempt.done()}


def _reaches_ssh(machine: Machine, address: str) -> bool:
    ports = {listener.port for listener in machine.facts.listeners if listener.program == "sshd"} or {_SSH_PORT}
    timeout = _DEPLOYED_SSH_TIMEOUT if machine.facts.generation else _TIMEOUT
    attempts = [run_in_thread(partial(_connect, address, port, timeout)) for port in ports]
    return any(attempt.result() is _Answer.ACCEPTED for attempt in as_completed(attempts))


def _connect(address: str, port: int, timeout: float) -> _Answer:
    try:
        socket.create_connection((address, port), timeout).close()
    except TimeoutError:
        return _Answer.SILENT
    except OSError as error:
        return _Answer.REFUSED if error.errno in _REJECTIONS else _Answer.NOT_SENT
    return _Answer.ACCEPTED


def _try_from_other_machine(cluster: Cluster, machine: Machine, address: str) -> list[ClosedPort]:
    """Try an IPv6 address from a machine whose own IPv6 must work, because visitors use it, too."""
    for other in cluster.data_nodes:
        if other is not machine and any(":" in own for own in _addresses(cluster, other)):
            targets = {f"{address}/{port}": port for port in PUBLIC_PORTS}
            failures = other.find_failing_ports(targets)
            return [
                ClosedPort(machine, address, port, is_silent=failures[target] != "refused", tried_from=other.name)
                for target, port in targets.items()
                if target in failures
            ]
    return []
