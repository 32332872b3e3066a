"""Node reports with answers that a real LiteFS never gives. Real ones: tests/cluster/test_status.py."""

import socket
import threading
from http.server import BaseHTTPRequestHandler
from typing import Any

import pytest

from litefs_django.cluster.peers.peers import Peers, ask_all_nodes
from tests.support.messages import NO_ANSWER_WITHIN
from tests.unit.litefs.test_api import INFO, server

METRICS = b"litefs_is_primary 1\nlitefs_lag_seconds 0\n"
VARS = b'{"store": {"dbs": {"db": {"txid": "000000000000000a", "checksum": "8f2a60e1c0d3b4a5"}}}}'


def test_primary_fails_between_two_requests() -> None:
    requests = []

    def variables(handler: BaseHTTPRequestHandler) -> None:
        requests.append(handler.path)
        if len(requests) > 1:
            handler.send_error(500)
            return
        handler.send_response(200)
        handler.end_headers()
        handler.wfile.write(VARS)

    info = INFO.replace(b'"isPrimary": false', b'"isPrimary": true')
    with server({"/info": info, "/metrics": METRICS, "/debug/vars": variables}) as url:
        (report,) = ask_all_nodes(Peers({"a": url}), ["a"])
    assert report.info is None
    assert report.error.startswith(f"{url}/debug/vars answered 500 ")


def test_hanging_dns_lookup_does_not_delay_other_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    real, release = socket.getaddrinfo, threading.Event()

    def look_up(host: Any, *args: Any, **kwargs: Any) -> Any:
        if host == "hanging.example":
            release.wait()
        return real(host, *args, **kwargs)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    with server({"/info": INFO, "/metrics": METRICS, "/debug/vars": VARS}) as url:
        nodes = Peers({"a": "http://hanging.example:20202", "b": url})
        first, second = ask_all_nodes(nodes, ["a", "b"], timeout=2.0)
    release.set()
    assert first.error == f"http://hanging.example:20202/info {NO_ANSWER_WITHIN} 2 s."
    assert second.info is not None
