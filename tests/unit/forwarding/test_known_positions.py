"""A visitor sends the position cookie for minutes. LiteFS is a fake here, to count the reads of its position."""

from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from django.core import signing
from django.http import HttpResponse
from django.test import RequestFactory

from litefs_django import node
from litefs_django.conf import site_conf
from litefs_django.forwarding import read_your_writes
from litefs_django.forwarding.flow_runner import run_steps
from litefs_django.ipc.node_file import NodeFileLeaseWriter, NodeFileWriter


def is_behind(txid: int) -> bool:
    value = signing.dumps({"default": txid}, salt=read_your_writes._SALT)
    request = RequestFactory().get("/", headers={read_your_writes.HEADER: value})
    settings = Mock(wraps=site_conf.get_settings(), all_databases=[Mock(alias="default")])
    return run_steps(read_your_writes.PositionCookie(request, settings)._is_behind(), Mock())


@pytest.mark.parametrize("change", ["history", "mount"])
def test_position_is_read_once(settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: str) -> None:
    settings.LITEFS = {"RUN_PATH": str(tmp_path)}
    position = Mock(return_value=Mock(txid=7))
    monkeypatch.setattr(node, "position", position)
    monkeypatch.setattr(read_your_writes, "_reached", {})
    with closing(NodeFileWriter(tmp_path)) as node_file:
        node_file.mark_mount_up()
        assert [is_behind(7), is_behind(7), position.call_count] == [False, False, 2], "without Raft"
        NodeFileLeaseWriter(tmp_path).set_history(1)
        assert [is_behind(6), is_behind(7), position.call_count] == [False, False, 3]
        assert is_behind(8)

        position.return_value.txid = 5
        if change == "history":
            NodeFileLeaseWriter(tmp_path).set_history(2)
        else:
            node_file.mark_mount_down()
            node_file.mark_mount_up()
        assert is_behind(7)


@pytest.mark.parametrize("has_failed_over", [False, True])
def test_position_of_a_response_is_not_read(
    settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_failed_over: bool
) -> None:
    """A failover during the request may have discarded its transaction."""
    settings.LITEFS = {"RUN_PATH": str(tmp_path)}
    position = Mock(return_value=Mock(txid=5))
    monkeypatch.setattr(node, "position", position)
    monkeypatch.setattr(read_your_writes, "_reached", {})
    with closing(NodeFileWriter(tmp_path)) as node_file:
        node_file.mark_mount_up()
        NodeFileLeaseWriter(tmp_path).set_history(1)
        cookie = read_your_writes.PositionCookie(RequestFactory().post("/"), site_conf.get_settings())
        if has_failed_over:
            NodeFileLeaseWriter(tmp_path).set_history(2)
        state = Mock(written={"default"}, reads={}, commits={"default": Mock(find_newest_txid=lambda: 7)})
        run_steps(cookie.update(HttpResponse(), state, covers_reads=True), Mock())
        assert is_behind(7) is position.called is has_failed_over
