from http.server import BaseHTTPRequestHandler
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.deploy.on_machine import orders
from litefs_django.deploy.this_site import here
from tests.support.local_server import LocalServer


def test_only_news_wake_the_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    answers = [b"no number", b"0", b"0", b"2", b"1"]

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + answers.pop(0))

    monkeypatch.setattr(here, "NEWEST_GENERATION", tmp_path / "newest")
    monkeypatch.setattr(orders, "_TIMEOUT", 30)
    seen: list[tuple[bool, int]] = []
    with LocalServer(Handler) as server:
        config = Mock(others=["b"], applications={"b": server.url}, run_path=tmp_path)
        peers: orders.Peers = orders.Peers(config, lambda: seen.append((peers.is_known, peers.newest)))
        peers.ask_all()
        assert not seen
        peers.ask_all()
        for _ in range(3):
            peers.follow("b")
    assert seen == [(True, 0), (True, 2)]


@pytest.mark.parametrize(
    ("role", "primary", "synced", "is_known"),
    [
        pytest.param("primary", "a", True, True, id="the primary"),
        pytest.param("replica", None, False, True, id="restarted without a majority"),
        pytest.param("replica", "b", False, False, id="catching up"),
        pytest.param("replica", "b", True, False, id="following"),
        pytest.param("replica", None, True, False, id="has followed"),
    ],
)
def test_no_machine_answers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, role: str, primary: str | None, synced: bool, is_known: bool
) -> None:
    monkeypatch.setattr(here, "NEWEST_GENERATION", tmp_path / "newest")
    monkeypatch.setattr(orders, "ask", Mock(return_value={"role": role, "primary": primary, "synced": synced}))
    monkeypatch.setattr(orders.Peers, "_ask", lambda self, name: False)
    peers = orders.Peers(Mock(others=["b"], applications={"b": "http://127.0.0.1:1"}), lambda: None)
    peers.ask_all()
    assert peers.is_known == is_known
