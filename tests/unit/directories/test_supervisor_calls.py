"""A replica's first copy. The supervisors between both ends are a fake; tests/cluster/directories has real ones."""

from typing import Any
from unittest.mock import Mock

import pytest
from django.db import DatabaseError

from litefs_django import node
from litefs_django.directories import calls, replica, supervisor_calls
from litefs_django.directories.store import Store
from litefs_django.system.errors import SupervisorError
from tests.unit.directories.conftest import content_of


@pytest.fixture
def ask(monkeypatch: pytest.MonkeyPatch) -> Mock:
    ask = Mock(side_effect=lambda *arguments, **request: supervisor_calls._apply(request, print))
    monkeypatch.setattr(supervisor_calls, "ask_node", ask)
    monkeypatch.setattr(node, "primary", Mock())
    monkeypatch.setattr(replica, "peers", Mock())
    monkeypatch.setattr(replica, "_own_txid", lambda: 0)
    return ask


def send(store: Store, call: str) -> Any:
    return supervisor_calls.send(call, store.name, "store", ["/a", call, 3, 0o100644, 0, ""], b"a\nb")


@pytest.mark.usefixtures("ask")
def test_a_change_runs_once_and_raises_its_own_error(store: Store) -> None:
    send(store, "first")
    send(store, "first")
    assert content_of(store, "/a") == b"a\nb"
    with pytest.raises(FileExistsError):
        send(store, "second")


def test_a_missing_answer_is_an_error_that_is_retried(store: Store, ask: Mock) -> None:
    ask.side_effect = SupervisorError("no answer")
    with pytest.raises(DatabaseError):
        send(store, "first")


def test_the_server_takes_the_change_if_the_primary_shares_no_directory(
    store: Store, ask: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask.side_effect = [None]
    monkeypatch.setattr(calls, "send_to_server", calls.apply)
    send(store, "first")
    assert content_of(store, "/a") == b"a\nb"


def test_a_change_waits_for_its_replication(store: Store, ask: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    ask.side_effect = [{"applied": [7, None]}]
    own_txid = Mock(side_effect=[6, 7])
    monkeypatch.setattr(replica, "_own_txid", own_txid)
    monkeypatch.setattr(replica, "_CATCH_UP_TIMEOUT", 100.0)
    assert send(store, "first").txid == 7
    assert own_txid.call_count == 2
