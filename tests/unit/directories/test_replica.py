"""A node whose LiteFS applies nothing. The cluster is faked, because these errors take long on real nodes."""

import errno
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from litefs_django import node
from litefs_django.directories import calls, database, primary_tree, replica
from litefs_django.directories import store as store_module
from litefs_django.directories.store import Store

OWN_TXID = 5


@pytest.fixture(autouse=True)
def backlog(monkeypatch: pytest.MonkeyPatch) -> replica.Backlog:
    monkeypatch.setattr(node, "is_primary", lambda: False)
    monkeypatch.setattr(node, "primary", lambda: None)
    monkeypatch.setattr(replica, "_own_txid", lambda: OWN_TXID)
    monkeypatch.setattr(replica, "backlog", replica.Backlog())
    return replica.backlog


def test_a_change_that_this_node_cannot_show_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = SimpleNamespace(forwarding_timeout=0.01, run_path=tmp_path)
    monkeypatch.setattr("litefs_django.conf.site_conf.get_settings", lambda: settings)
    monkeypatch.setattr(calls, "run", lambda *arguments: calls.AppliedChange(OWN_TXID + 1, None))
    assert database.is_on_litefs()
    with pytest.raises(OSError, match="Input/output") as raised:
        Store("media").change("make_directory", "/a", 0o755)
    assert raised.value.errno == errno.EIO


def test_reads_work_without_a_primary(
    store: Store, backlog: replica.Backlog, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    store.change("make_directory", "/a", 0o755)
    backlog.add([store.name], OWN_TXID + 1, OWN_TXID)
    monkeypatch.setattr(store_module, "_READ_TIMEOUT", 0.0)
    assert store.find("/a") is not None
    assert "lack the newest changes" in caplog.text
    assert not backlog.has(store.name), "only the first read waits"


def test_an_error_on_the_primary_is_no_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    def call(*arguments: object) -> None:
        raise ModuleNotFoundError  # as in format 7

    monkeypatch.setattr(node, "primary", object)
    monkeypatch.setattr(primary_tree, "_call", call)
    assert not primary_tree.is_answering()


def test_a_key_includes_only_the_paths_below_it(backlog: replica.Backlog) -> None:
    backlog.add(["media/a"], OWN_TXID + 1, OWN_TXID)
    keys = ["media", "media/a", "media/a/b", "media/ab", "other/a"]
    assert [key for key in keys if backlog.has(key)] == ["media/a", "media/a/b"]


def test_the_backlog_lasts_until_its_last_transaction(
    backlog: replica.Backlog, monkeypatch: pytest.MonkeyPatch
) -> None:
    published: list[int] = []
    backlog.publish = published.append
    backlog.add(["media/a"], OWN_TXID + 2, OWN_TXID)
    backlog.add(["media/b"], OWN_TXID + 1, OWN_TXID)
    monkeypatch.setattr(replica, "_own_txid", lambda: OWN_TXID + 1)
    assert backlog.has("media/a")
    monkeypatch.setattr(replica, "_own_txid", lambda: OWN_TXID + 2)
    assert not backlog.has("media/a")
    assert published == [OWN_TXID + 2, 0]


def test_many_names_become_their_directory(backlog: replica.Backlog) -> None:
    backlog.add([f"media/{number}" for number in range(2 * replica._MAX_KEYS)], OWN_TXID + 1, OWN_TXID)
    assert len(backlog._keys) == replica._MAX_KEYS + 1
    assert backlog.has(f"media/{2 * replica._MAX_KEYS - 1}")


@pytest.mark.parametrize(
    "change", ["", "a later row", "a first row", "older files", "own change", "blocked", "failover", "time"]
)
def test_an_answer_serves_until_a_row_may_name_a_newer_file(monkeypatch: pytest.MonkeyPatch, change: str) -> None:
    own = {database.NAME: 5, "db": 7}
    positions = {name: SimpleNamespace(txid=txid) for name, txid in own.items()}
    clock = iter([0.0, 0.1, 1.2 if change == "time" else 1.0])
    monkeypatch.setattr(replica, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    monkeypatch.setattr(replica, "peers", Mock(**{"return_value.client.return_value.positions": lambda: positions}))
    monkeypatch.setattr(replica, "_own_txid", lambda name=database.NAME: own.get(name, 0))
    monkeypatch.setattr(replica, "_last_answer", None)
    monkeypatch.setattr(node, "timeline", lambda: 1)
    replica._ask("web1")
    own |= {"a later row": {"db": 8}, "a first row": {"db.sqlite3": 1}, "older files": {database.NAME: 4}}.get(
        change, {}
    )
    if change == "own change":  # a listing of "media" has to show it
        replica.backlog.add(["media/a"], OWN_TXID + 1, OWN_TXID)
    monkeypatch.setattr(node, "waiting_since", lambda: 0.5 if change == "blocked" else None)
    monkeypatch.setattr(node, "timeline", lambda: 2 if change == "failover" else 1)
    assert replica.is_ahead_of_rows() is (not change)
