"""A simulated network: `python -m tests.support.switch HOSTS`. It disappears with this process.

Each host is a network namespace with a TUN device. This process forwards the packets between them, and can drop or
delay them in each direction. (Some kernels lack netem.)

It prints the file descriptors of the namespaces. Then it reads faults from stdin, one JSON object per line, and answers
"done". Each line replaces the previous faults, or with the key "distances" the properties of the links without faults.
A line with the key "rate" limits one host.
"""

import ctypes
import fcntl
import heapq
import json
import os
import random
import selectors
import struct
import subprocess
import sys
import time
from contextlib import suppress
from typing import Any

from litefs_django.system.processes import add_niceness

CLONE_NEWNET = 0x40000000
NETWORK = "10.77.0"

_TUNSETIFF = 0x400454CA
_IFF_TUN_NO_PI = 0x0001 | 0x1000
_DEVICE = "node"
_IPV4 = 4
_SMALL = 1500  # bytes of a packet that overtakes a download, as with fair queueing
_QUEUE = 0.2  # seconds for which packets wait for a host with a limited rate


def address(host: int) -> str:
    """Return the address of a host. Hosts are numbered from 1."""
    return f"{NETWORK}.{host}"


class Switch:
    """Forwards the packets of `count` hosts."""

    def __init__(self, count: int) -> None:
        self.namespaces: list[int] = []
        self._hosts: list[int] = []
        self._cut: set[tuple[int, int]] = set()
        self._delay = self._loss = 0.0
        self._distances: dict[tuple[int, int], float] = {}
        self._jitter = self._usual_loss = 0.0
        self._delayed: list[tuple[float, int, int, bytes]] = []
        self._sent = 0
        self._rates: dict[int, float | None] = {}
        self._busy_until: dict[int, float] = {}
        for host in range(1, count + 1):
            self._add(host)

    def _add(self, host: int) -> None:
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "Cannot create a network namespace")
        self.namespaces.append(os.open("/proc/self/ns/net", os.O_RDONLY))
        tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(tun, _TUNSETIFF, struct.pack("16sH22x", _DEVICE.encode(), _IFF_TUN_NO_PI))
        self._hosts.append(tun)
        for command in (
            f"address add {address(host)}/24 dev {_DEVICE}",
            # Larger packets and a longer queue than Ethernet's, so that this process does not limit the speed.
            f"link set {_DEVICE} mtu 9000 txqueuelen 5000 up",
            "link set lo up",
        ):
            subprocess.run(["ip", *command.split()], check=True)

    def change(self, faults: dict[str, Any]) -> None:
        """Replace the faults: `cut` directions as (origin, target), `delay` in seconds, `loss` from 0 to 1."""
        if "rate" in faults:
            self._rates[faults["host"]] = faults["rate"]
            return
        if "distances" in faults:
            self._distances = {(origin, target): seconds for origin, target, seconds in faults["distances"]}
            self._jitter, self._usual_loss = faults["jitter"], faults["loss"]
            return
        self._cut = {(origin, target) for origin, target in faults["cut"]}
        self._delay, self._loss = faults["delay"], faults["loss"]

    def run(self) -> None:
        """Forward packets until stdin is closed."""
        ready = selectors.SelectSelector()  # epoll would round each delay up to whole milliseconds
        for number, tun in enumerate(self._hosts, 1):
            ready.register(tun, selectors.EVENT_READ, number)
        ready.register(sys.stdin, selectors.EVENT_READ, 0)
        while True:
            left = max(0.0, self._delayed[0][0] - time.monotonic()) if self._delayed else None
            for key, _ in ready.select(left):
                if key.data:
                    self._read(key.data)
                elif not (line := sys.stdin.readline()):
                    return
                else:
                    self.change(json.loads(line))
                    print("done", flush=True)
            while self._delayed and self._delayed[0][0] <= time.monotonic():
                _, _, target, packet = heapq.heappop(self._delayed)
                self._write(target, packet)

    def _read(self, origin: int) -> None:
        with suppress(BlockingIOError):
            for _ in range(64):
                self._forward(origin, os.read(self._hosts[origin - 1], 1 << 16))

    def _forward(self, origin: int, packet: bytes) -> None:
        if packet[0] >> 4 != _IPV4:
            return
        target = packet[19]  # the last byte of its destination
        if not 0 < target <= len(self._hosts) or (origin, target) in self._cut or random.random() < self._loss:
            return
        if random.random() < self._usual_loss or 0 in (self._rates.get(origin), self._rates.get(target)):
            return
        delay = self._delay + self._distances.get((origin, target), 0.0) / 2 * (1 + random.uniform(0, self._jitter))
        rate = self._rates.get(target)
        if rate and len(packet) > _SMALL:
            queued = max(0.0, self._busy_until.get(target, 0.0) - time.monotonic())
            if queued > _QUEUE:
                return
            self._busy_until[target] = time.monotonic() + queued + len(packet) / rate
            delay += queued
        if not delay:
            self._write(target, packet)
            return
        self._sent += 1
        heapq.heappush(self._delayed, (time.monotonic() + delay, self._sent, target, packet))

    def _write(self, target: int, packet: bytes) -> None:
        with suppress(BlockingIOError):
            os.write(self._hosts[target - 1], packet)


if __name__ == "__main__":
    add_niceness(-10)  # a real network does not slow down when the nodes are busy
    switch = Switch(int(sys.argv[1]))
    print(*switch.namespaces, flush=True)
    switch.run()
