"""The files that a replica passes to the next primary. tests/faults/test_synchronous.py has real ones."""

import asyncio
import socket
from pathlib import Path

import pytest

from litefs_django.cluster.replication import last_transactions
from litefs_django.cluster.replication.connection import accept
from litefs_django.litefs.positions import Position
from tests.unit.cluster.replication.test_unreplicated import ltx_file, position, write_ltx


def download(data_path: Path, own: Position, *, grant: int = 7, followed: str = "") -> list[bytes]:
    """Ask a replica that has followed grant 7."""

    async def run() -> dict[str, list[bytes]]:
        asking, answering = [await accept(end) for end in socket.socketpair()]
        request = {"grant": grant, "positions": {"a": str(own)}, "txids": {"a": 5}, "followed": followed}
        serving = asyncio.create_task(last_transactions.serve(data_path, lambda: 7, lambda: "s/7", answering))
        files = await last_transactions._download(asking, request)
        await serving
        answering.cut()
        return files

    return asyncio.run(run())["a"]


@pytest.fixture
def data_path(tmp_path: Path) -> Path:
    for txid in range(1, 6):
        write_ltx(tmp_path, "a", txid)
    return tmp_path


def test_the_files_after_the_position(data_path: Path) -> None:
    assert download(data_path, position(3)) == [ltx_file(data_path, "a", txid).read_bytes() for txid in (4, 5)]


def test_nothing_of_another_history(data_path: Path) -> None:
    assert download(data_path, position(3, history=1)) == []


def test_nothing_of_an_earlier_primary(data_path: Path) -> None:
    assert download(data_path, position(3), grant=8) == []


@pytest.mark.parametrize(("followed", "count"), [("s/7", 2), ("s/8", 0), ("", 0)])
def test_after_a_restart_of_all_nodes(data_path: Path, followed: str, count: int) -> None:
    assert len(download(data_path, position(3), grant=0, followed=followed)) == count


def test_nothing_after_a_gap(data_path: Path) -> None:
    ltx_file(data_path, "a", 4).unlink()
    assert download(data_path, position(2)) == [ltx_file(data_path, "a", 3).read_bytes()]


def test_nothing_if_it_would_take_too_long(data_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(last_transactions, "MAX_SIZE", 100)
    assert download(data_path, position(3)) == []
