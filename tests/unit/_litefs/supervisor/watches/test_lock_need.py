"""When readers make room for a LiteFS that has no stream. Consul is a fake, which can name any holder."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from litefs_django._litefs.peers.peers import Peers
from litefs_django._litefs.replication.lock_watch import Need
from litefs_django._litefs.supervisor.watches import lock_need


@pytest.mark.parametrize(
    ("holder", "need"),
    [
        pytest.param(None, Need.URGENT, id="the lease is free"),
        pytest.param("new", Need.ORDINARY, id="the primary is not in this node's NODES yet"),
    ],
)
def test_with_consul(monkeypatch: pytest.MonkeyPatch, holder: str | None, need: Need) -> None:
    monkeypatch.setattr(lock_need, "read_holder", lambda consul: holder)
    config = Mock(urls={}, peers=Peers({}))
    assert lock_need._LockNeed(config, Mock(is_between_primaries=True)).find() is need
