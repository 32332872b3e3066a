"""Clients that read and write registers on the primary, and the judge of their history.

The history has one JSON object per line, with the fields of `Operation`. `porcupine/` decides if it is linearizable.
"""

import json
import os
import random
import subprocess
import zlib
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from functools import partial
from http.client import HTTPException
from itertools import count
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from litefs_django.ipc.node_file import boottime_ns
from litefs_django.litefs.install.build import find_go
from tests.support.endpoint import NotConnected
from tests.support.machine import built_once
from tests.support.traffic import Traffic
from tests.support.visitor import ACCEPT_JSON, TIMEOUT, Outcome, outcome_of

REGISTERS = 3

_JUDGE = Path(__file__).with_name("porcupine")


@dataclass(frozen=True, slots=True)
class Operation:
    """A transaction that reads a register, and may replace its value.

    Times are nanoseconds of CLOCK_BOOTTIME. `outcome` is "ok", "failed" (no effect) or "unknown".
    """

    register: str
    client: int
    began: int
    ended: int
    outcome: str
    read: int = 0  # the value before; 0 if nothing was written yet
    write: int | None = None  # the new value, unique
    node: str = ""  # that ran the transaction


class Registers:
    """`clients` use REGISTERS registers until `traffic` stops. Each pauses for up to `pause` seconds."""

    def __init__(self, traffic: Traffic, clients: int, pause: float) -> None:
        self.operations: list[Operation] = []
        self._traffic = traffic
        self._names = [f"{traffic.name}-register{number}" for number in range(REGISTERS)]
        self._values = count(1)
        for client in range(clients):
            traffic.in_thread(partial(self._run, client, pause))

    def _run(self, client: int, pause: float) -> None:
        chance = random.Random(f"{self._names[0]}-{client}")
        while not self._traffic.stopping.wait(chance.uniform(0.0, pause)):
            self._use(chance.choice(self._names), client, next(self._values) if chance.random() < 0.5 else None)
        # Each register is written once more, which finds its last value.
        self._use(self._names[client % REGISTERS], client, next(self._values))

    def _use(self, register: str, client: int, value: int | None) -> None:
        """Read a register, and write `value` if there is one."""
        # Clients of a disconnected primary continue to use it.
        node = self._traffic.endpoints[client % len(self._traffic.endpoints)]
        query = urlencode({"name": register} if value is None else {"name": register, "value": value})
        found: dict[str, Any] = {"value": 0, "node": ""}
        began = boottime_ns()
        unknown = "failed" if value is None else "unknown"
        try:
            reply = node.fetch("POST", f"/register/?{query}", b"", ACCEPT_JSON, timeout=TIMEOUT)
        except (OSError, HTTPException) as error:
            outcome = "failed" if isinstance(error, NotConnected) else unknown
        else:
            outcomes = {Outcome.ACKNOWLEDGED: "ok", Outcome.REFUSED: "failed"}
            outcome = outcomes.get(outcome_of(reply), unknown)
            found = reply.json if outcome == "ok" else found
        done = Operation(register, client, began, boottime_ns(), outcome, found["value"], value, found["node"])
        self.operations.append(done)


def to_lines(operations: Iterable[Operation]) -> str:
    return "".join(json.dumps(asdict(operation)) + "\n" for operation in operations)


def _build_judge(target: Path) -> None:
    environment = os.environ | {"GOFLAGS": "-mod=readonly", "GOTOOLCHAIN": "local", "GOWORK": "off"}
    command = [find_go(environment), "build", "-buildvcs=false", f"-o={target}", "."]
    subprocess.run(command, cwd=_JUDGE, env=environment, check=True)


def find_not_linearizable(history: str) -> list[str]:
    """Return a finding for each register whose history is not linearizable."""
    version = zlib.crc32(b"".join(file.read_bytes() for file in sorted(_JUDGE.iterdir())))
    judge = built_once(f"porcupine-{version:x}", _build_judge)
    done = subprocess.run([judge], input=history, stdout=subprocess.PIPE, text=True, check=True)
    return [f"not linearizable: {line}" for line in done.stdout.splitlines()]
