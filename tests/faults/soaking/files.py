"""Visitors who write and read a file of their own in the shared directory, through random nodes."""

import random
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path

from tests.support.node import Node
from tests.support.project.versioned_files import version_in
from tests.support.visitor import ACCEPT_JSON, TIMEOUT, Visitor, now


@dataclass(frozen=True, slots=True)
class Use:
    """`version` is the one that was written or read; None after an error. `saved` is the last acknowledged one."""

    name: str
    node: str
    writes: bool
    began: float
    version: int | None
    saved: int
    error: str


class FileOwner:
    """Sends one request at a time."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.uses: list[Use] = []
        self.saved = 0
        self.unknown: set[int] = set()  # versions whose request has failed, but may still be running
        self._last = 0
        self._visitor = Visitor()

    def visit(self, nodes: Sequence[Node], chance: random.Random) -> None:
        """Write through one node, and read through another."""
        self._last += 1
        if self._use(chance.choice(nodes), self._last) is None:
            self.unknown.add(self._last)
        else:
            self.saved = self._last
        self._use(chance.choice(nodes), 0)

    def _use(self, node: Node, written: int) -> int | None:
        began = now()
        version = None
        error = "no answer"
        with suppress(OSError, HTTPException):
            reply = self._visitor.get(
                node, f"/file/{self.name}?version={written}", headers=ACCEPT_JSON, timeout=TIMEOUT
            )
            version = reply.json["version"] if reply.status == 200 else None
            error = "" if reply.status == 200 else f"{reply.status} {reply.body[:300]!r}"
        self.uses.append(Use(self.name, node.name, bool(written), began, version, self.saved, error))
        return version

    def judge(self, calm: float) -> Iterator[str]:
        """No read may show a part of a file. After `calm`, no request may fail, or show an older version."""
        for use in self.uses:
            if use.version == -1:
                yield f"torn file: {use}"
            elif use.began > calm and use.version is None:
                yield f"failed file request: {use}"
            elif use.began > calm and not use.writes and use.version not in {use.saved, *self.unknown}:
                yield f"stale file: {use}"

    def find_lost(self, directory: Path) -> Iterator[str]:
        found = version_in(directory / self.name)
        if found not in {self.saved, *self.unknown}:
            yield f"lost file: {directory / self.name} has version {found}, but {self.saved} was acknowledged"
