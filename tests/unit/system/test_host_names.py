"""A fake stands in for getaddrinfo(). tests/faults/test_hanging_dns.py has the real resolver."""

import socket
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from litefs_django.system import host_names


class Resolver:
    def __init__(self) -> None:
        self.answer: str | int = "10.0.0.1"  # an address, or an error code
        self.may_answer = threading.Event()
        self.may_answer.set()

    def __call__(self, *arguments: object, **options: object) -> list[Any]:
        self.may_answer.wait()
        if isinstance(self.answer, int):
            raise socket.gaierror(self.answer, "failed")
        return [(0, 0, 0, "", (self.answer, 0))]


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> Iterator[Resolver]:
    """It has answered once for web1."""
    monkeypatch.setattr(socket, "getaddrinfo", fake := Resolver())
    for name, value in {"_answers": {}, "_lookups": {}, "_LOOKUP_TIMEOUT": 60.0}.items():
        monkeypatch.setattr(host_names, name, value)
    host_names.resolve_in_advance(["web1"])
    yield fake
    fake.may_answer.set()


def test_new_address(resolver: Resolver) -> None:
    resolver.answer = "10.0.0.2"
    assert host_names.resolve("web1", 60) == ["10.0.0.2"]


def test_hanging_dns(resolver: Resolver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_names, "_LOOKUP_TIMEOUT", 0.0)
    resolver.may_answer.clear()
    assert host_names.resolve("web1", None) == ["10.0.0.1"]
    with pytest.raises(TimeoutError, match="no answer from DNS for web2"):
        host_names.resolve("web2", 0.01)


def test_only_a_name_that_is_gone_loses_its_address(resolver: Resolver) -> None:
    resolver.answer = socket.EAI_AGAIN
    assert host_names.resolve("web1", 60) == ["10.0.0.1"]
    resolver.answer = socket.EAI_NONAME
    with pytest.raises(socket.gaierror):
        host_names.resolve("web1", 60)
