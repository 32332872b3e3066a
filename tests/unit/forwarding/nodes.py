"""Three nodes in one thread, which run the real flow. LiteFS, the network and the pauses are fakes.

They show orders of failures that real nodes cannot be made to keep. With real ones: tests/cluster/forwarding.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from django.db import OperationalError
from django.http import HttpRequest, HttpResponse
from django.http.response import HttpResponseBase
from django.test import RequestFactory

from litefs_django import node
from litefs_django.conf import site_conf
from litefs_django.conf.settings import LiteFSSettings, Node
from litefs_django.db.backends.sqlite3.error_handling import raise_for_request
from litefs_django.exceptions import NotPrimaryError
from litefs_django.forwarding import attempt, flow_runner, log, routing, sending
from litefs_django.forwarding.flow import handle
from litefs_django.forwarding.running import local_caches
from litefs_django.forwarding.wire import http_client
from litefs_django.forwarding.wire.transport import (
    ConnectionLost,
    NotSent,
    OutgoingRequest,
    PrimaryResponse,
    close_resources,
)
from tests.support.machine import SECRET
from tests.unit.configuring import OURS

NODES = {name: {"ADDRESS": name, "URL": f"http://{name}:8000"} for name in ("web1", "web2", "web3")}
TIMEOUT = 5

View = Callable[[HttpRequest], HttpResponseBase]
Answer = Callable[["Site", OutgoingRequest], PrimaryResponse]

urlpatterns: list[Any] = []


class Site:
    """Visitors reach web1. Each node in `script` is the primary until it receives one request; the last one stays."""

    def __init__(self, settings: Any, monkeypatch: pytest.MonkeyPatch, directory: Path) -> None:
        self.script: list[tuple[str | None, Answer]] = [("web2", answers)]
        self.view: View = lambda request: HttpResponse()
        self.ran_on: list[str] = []
        self.sent: list[OutgoingRequest] = []
        self.slept = 0.0
        self.run_path = directory / "run"
        self.run_path.mkdir()
        self._this = "web1"
        self._django_settings = settings
        self._get_settings = site_conf.get_settings
        self._settings: dict[str, LiteFSSettings] = {}
        settings.ROOT_URLCONF = __name__
        settings.LITEFS = {"NODE": "web1", "NODES": NODES, "LEADER_ELECTION": "raft", "SECRET": SECRET}
        self.configure(MOUNT_PATH=directory / "mount", DATA_PATH=directory / "data", RUN_PATH=self.run_path)
        self.configure(FORWARDING_TIMEOUT=TIMEOUT)

        monotonic = time.monotonic
        monkeypatch.setattr(time, "monotonic", lambda: monotonic() + self.slept)
        monkeypatch.setattr(flow_runner, "time", SimpleNamespace(sleep=self._sleep))
        monkeypatch.setattr(site_conf, "databases", lambda: {"default": OURS})  # other tests leave one in memory
        monkeypatch.setattr(site_conf, "get_settings", self._own_settings)
        monkeypatch.setattr(node, "primary", self.find_primary)
        monkeypatch.setattr(node, "is_primary", lambda: self.script[0][0] == self._this)
        monkeypatch.setattr(node, "write_obstacle", lambda: None)
        monkeypatch.setattr(http_client, "send", self._send)
        monkeypatch.setattr(sending, "has_answered", lambda url, identity, since: True)
        monkeypatch.setattr(attempt, "changed_on_way", changed_on_way := set())
        monkeypatch.setattr(sending, "changed_on_way", changed_on_way)
        monkeypatch.setattr(attempt, "_answers", {})
        monkeypatch.setattr(node, "lacks_standby", lambda: False)
        monkeypatch.setattr(routing, "_in_use", set())
        monkeypatch.setattr(local_caches, "_has_forwarded", False)
        monkeypatch.setattr(log, "_last_logged", {})

    def configure(self, **litefs: Any) -> None:
        self._django_settings.LITEFS = {**self._django_settings.LITEFS, **litefs}
        self._settings.clear()

    def fetch(self, method: str, path: str = "/", body: bytes = b"", **headers: str) -> HttpResponseBase:
        return self.handle(RequestFactory().generic(method, path, body, headers=headers))

    def handle(self, request: HttpRequest) -> HttpResponseBase:
        response = flow_runner.run_steps(handle(request, holds_thread=True), self._run_view)
        close_resources(response)
        return response

    def forward_reads(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Put /reads/ into READS, and let the replicas lag, so that they forward it nevertheless."""
        self.configure(READS=["/reads/"])
        monkeypatch.setattr(node, "is_stalled", lambda: True)

    def pause(self) -> None:
        """Let the last response of each node become old."""
        self.slept += attempt.JUST_ANSWERED

    def deliver(self, outgoing: OutgoingRequest, view: View | None = None) -> PrimaryResponse:
        """Let the target of the request handle it."""
        body = b"".join(outgoing.body.chunks())
        request = RequestFactory().generic(outgoing.method, outgoing.target, body, headers=dict(outgoing.headers))
        with self.on(outgoing.url.removeprefix("http://").removesuffix(":8000"), view):
            response = self.handle(request)
        return PrimaryResponse(iter([response.getvalue()]), response.status_code, "", list(response.items()))

    def advance(self) -> None:
        """Let the next node of the script be the primary."""
        if len(self.script) > 1:
            del self.script[0]

    @contextmanager
    def on(self, name: str, view: View | None = None) -> Iterator[None]:
        before = self._this, self.view
        self._this = name
        self.view = view or self.view
        try:
            yield
        finally:
            self._this, self.view = before

    def _own_settings(self) -> LiteFSSettings:
        if self._this not in self._settings:
            self._django_settings.LITEFS = {**self._django_settings.LITEFS, "NODE": self._this}
            self._settings[self._this] = self._get_settings()
        return self._settings[self._this]

    def find_primary(self) -> Node | None:
        name, _ = self.script[0]
        return None if name is None else self._own_settings().cluster.get(name)

    def _run_view(self, request: HttpRequest) -> HttpResponseBase:
        self.ran_on.append(self._this)
        try:
            return self.view(request)
        except OperationalError:
            return HttpResponse("the site's page for errors", status=500)

    def _send(self, outgoing: OutgoingRequest) -> PrimaryResponse:
        self.sent.append(outgoing)
        _, answer = self.script[0]
        try:
            return answer(self, outgoing)
        finally:
            self.advance()

    def _sleep(self, seconds: float) -> None:
        self.slept += seconds


def cannot_write(request: HttpRequest) -> HttpResponse:
    """A view whose first write finds that its node is a replica."""
    raise_for_request(NotPrimaryError("This node is a replica.", "default"), "default")
    raise AssertionError


def answers(site: Site, outgoing: OutgoingRequest) -> PrimaryResponse:
    return site.deliver(outgoing)


def is_down(site: Site, outgoing: OutgoingRequest) -> PrimaryResponse:
    raise NotSent("Connection refused")


def refuses(site: Site, outgoing: OutgoingRequest) -> PrimaryResponse:
    """It is no longer the primary when the request arrives."""
    script = site.script
    site.script = [(None, is_down)]
    try:
        return site.deliver(outgoing)
    finally:
        site.script = script


def loses_role(site: Site, outgoing: OutgoingRequest) -> PrimaryResponse:
    return site.deliver(outgoing, cannot_write)


def dies(site: Site, outgoing: OutgoingRequest) -> PrimaryResponse:
    site.deliver(outgoing)
    raise ConnectionLost("reset") from ConnectionResetError()


def closes_unread(site: Site, outgoing: OutgoingRequest) -> PrimaryResponse:
    """Its server reloads, and has just closed the connection."""
    raise ConnectionLost("reset") from ConnectionResetError()


def hangs(site: Site, outgoing: OutgoingRequest) -> PrimaryResponse:
    site.deliver(outgoing)
    raise ConnectionLost("timed out") from TimeoutError()


def dies_behind_proxy(site: Site, outgoing: OutgoingRequest) -> PrimaryResponse:
    site.deliver(outgoing)
    return PrimaryResponse(iter(()), 502, "", [])


def proxy_sends(status: int, *headers: tuple[str, str], is_early: bool = False) -> Answer:
    """Return an answer that no middleware has made. An early one comes while the body is withheld."""

    def answer(site: Site, outgoing: OutgoingRequest) -> PrimaryResponse:
        response = PrimaryResponse(iter(()), status, "", list(headers))
        response.is_early = is_early
        return response

    return answer
