"""Hosts on a network whose links a test can cut, delay and make lossy."""

import ctypes
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import BinaryIO

from tests.support.machine import ROOT, CleanedUp
from tests.support.switch import CLONE_NEWNET, address

# Seconds of a round trip between two regions.
DISTANCES = {"AB": 0.03, "BC": 0.09, "AC": 0.16}


def distance(one: str, other: str) -> float:
    return 0.0 if one == other else DISTANCES["".join(sorted(one + other))]


def network_problem() -> str | None:
    """Return why such a network is impossible on this machine; None if it is possible."""
    if os.geteuid():
        return "only root can create network namespaces"
    if not os.access("/dev/net/tun", os.W_OK):
        return "/dev/net/tun is missing"
    missing = [program for program in ("ip", "nsenter") if shutil.which(program) is None]
    return f"{', '.join(missing)} is missing" if missing else None


def enter_namespace(namespace: BinaryIO) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns")


class Network(CleanedUp):
    """`count` hosts, numbered from 1, all connected at first."""

    def __init__(self, count: int) -> None:
        self.hosts = range(1, count + 1)
        self._switch: subprocess.Popen[str] | None = None
        self._namespaces: list[str] = []
        self._exit_stack = ExitStack()

    def start(self) -> None:
        # This thread may enter a host, and later tests need the machine's own network.
        own = Path("/proc/thread-self/ns/net")
        self._exit_stack.callback(enter_namespace, self._exit_stack.enter_context(own.open("rb")))
        self._switch = subprocess.Popen(
            [sys.executable, "-m", "tests.support.switch", str(len(self.hosts))],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,  # for its own share of the processor
        )
        assert self._switch.stdout is not None
        descriptors = self._switch.stdout.readline().split()
        assert len(descriptors) == len(self.hosts), "The switch could not start"
        self._namespaces = [f"/proc/{self._switch.pid}/fd/{descriptor}" for descriptor in descriptors]

    def clean_up(self) -> None:
        if self._switch is not None:
            self._switch.communicate()
        self._exit_stack.close()

    @property
    def pid(self) -> int:
        """The process that forwards the packets."""
        assert self._switch is not None
        return self._switch.pid

    def address(self, host: int) -> str:
        return address(host)

    def prefix(self, host: int) -> list[str]:
        """Return the arguments that run a command on this host."""
        return ["nsenter", f"--net={self._namespaces[host - 1]}"]

    def enter(self, host: int) -> None:
        """Move this thread to the host: affects its new sockets."""
        with Path(self._namespaces[host - 1]).open("rb") as namespace:
            enter_namespace(namespace)

    @contextmanager
    def visiting(self, host: int) -> Iterator[None]:
        """Move this thread to the host during the block."""
        with open("/proc/thread-self/ns/net", "rb") as own:
            self.enter(host)
            try:
                yield
            finally:
                enter_namespace(own)

    def heal(self) -> None:
        self.fail()

    def isolate(self, *hosts: int) -> None:
        """Cut all links of these hosts."""
        self.fail(cut=[*self.directions(hosts, self.hosts), *self.directions(self.hosts, hosts)])

    def directions(self, origins: Iterable[int], targets: Iterable[int]) -> list[tuple[int, int]]:
        targets = list(targets)
        return [(origin, target) for origin in origins for target in targets if origin != target]

    def fail(self, *, cut: Iterable[tuple[int, int]] = (), delay: float = 0.0, loss: float = 0.0) -> None:
        """Replace all faults: `cut` directions, `delay` in seconds one way, `loss` from 0 to 1."""
        self._change({"cut": list(cut), "delay": delay, "loss": loss})

    def spread(self, regions: str, *, jitter: float = 0.0, loss: float = 0.0) -> None:
        """Place each host in the region with that letter (DISTANCES). Faults come on top of this.

        Each packet takes up to the share `jitter` longer, so packets overtake each other. `loss` is from 0 to 1.
        """
        pairs = self.directions(self.hosts, self.hosts)
        distances = [(one, other, distance(regions[one - 1], regions[other - 1])) for one, other in pairs]
        self._change({"distances": distances, "jitter": jitter, "loss": loss})

    def set_round_trip(self, seconds: float) -> None:
        """Like `spread`, but with the same distance between all hosts."""
        distances = [(one, other, seconds) for one, other in self.directions(self.hosts, self.hosts)]
        self._change({"distances": distances, "jitter": 0.0, "loss": 0.0})

    def limit(self, host: int, rate: float | None) -> None:
        """Let a host receive `rate` bytes a second. With 0, it also sends nothing. `heal` does not end this."""
        self._change({"host": host, "rate": rate})

    def _change(self, change: dict[str, object]) -> None:
        assert self._switch is not None
        assert self._switch.stdin is not None
        assert self._switch.stdout is not None
        self._switch.stdin.write(json.dumps(change) + "\n")
        self._switch.stdin.flush()
        assert self._switch.stdout.readline() == "done\n"
