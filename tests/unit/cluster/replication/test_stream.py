"""Transactions in LiteFS's stream, whatever the parts are in which its data arrives."""

import random

import pytest

from litefs_django.cluster.replication.stream import WINDOW, ResponseObserver, StreamParser
from litefs_django.litefs.positions import Position
from tests.unit.cluster.replication.frames import HANDOFF, HEARTBEAT, READY, frame, ltx, missing, transaction


class Recorder(ResponseObserver):
    """Records what the parser reports for one response."""

    def __init__(self, events: list[object]) -> None:
        self.events = events

    def on_begin(self, database: str, txid: int) -> None:
        self.events.append((database, txid))

    def on_transaction(self, database: str, position: Position, content: bytes | None) -> None:
        self.events.append((database, position))
        self.content = content

    def on_missing(self, database: str) -> None:
        self.events.append(f"no {database}")

    def on_ready(self) -> None:
        self.events.append("ready")


def test_all_kinds_of_frames_in_any_parts() -> None:
    first, second = Position(7, "a" * 16), Position(8, "b" * 16)
    body = transaction("db.sqlite3", 7, "a" * 16) + missing("old") + READY + HEARTBEAT
    body += transaction("é", 8, "b" * 16, 1) + HANDOFF
    data = frame(0, b"settings", kind=4) + frame(1, b"headers", kind=1)
    data += b"".join(frame(1, body[at : at + 16384]) for at in range(0, len(body), 16384))
    expected = [("db.sqlite3", 7), ("db.sqlite3", first), "no old", "ready", ("é", 8), ("é", second)]
    chance = random.Random(1)
    for most in (1, 9, 1000, len(data)):
        events: list[object] = []
        parser, at = StreamParser(lambda events=events: Recorder(events)), 0
        while at < len(data):
            size = chance.randint(1, most)
            parser.feed(data[at : at + size])
            at += size
        assert events == expected


@pytest.mark.parametrize(("txid", "size", "is_kept"), [(7, 100_000, True), (7, WINDOW, False), (1, 100, False)])
def test_the_content_of_all_but_snapshots_and_large_files(txid: int, size: int, is_kept: bool) -> None:
    recorder = Recorder([])
    StreamParser(lambda: recorder).feed(frame(1, transaction("db", txid, "a" * 16, size)))
    assert recorder.content == (ltx(txid, "a" * 16, size) if is_kept else None)


def test_each_response_has_an_observer() -> None:
    """LiteFS uses its connection again. Other requests return no frames, like this JSON."""
    found: list[list[object]] = []

    def observe() -> Recorder:
        found.append([])
        return Recorder(found[-1])

    parser = StreamParser(observe)
    part = transaction("db", 7, "a" * 16)
    parser.feed(frame(1, part[:20]) + frame(3, b'{"id": 1}') + frame(1, part[20:]) + frame(3, READY) + frame(5, READY))
    assert found == [[("db", 7), ("db", Position(7, "a" * 16))], [], ["ready"]]
