from collections.abc import Callable
from copy import deepcopy
from typing import Any, cast

import pytest
from django.conf import settings
from django.core.checks import ERROR, CheckMessage, run_checks
from django.core.exceptions import ImproperlyConfigured, MiddlewareNotUsed
from django.http import HttpResponse
from django.test import override_settings

from litefs_django.checks.forwarding import (
    MIDDLEWARE,
    channels_warnings,
    check_encryption,
    check_forwarding,
    check_middleware_order,
    check_missing_middleware,
    check_secret,
)
from litefs_django.middleware import LiteFSMiddleware
from tests.unit.checks.registered import run_check
from tests.unit.configuring import ONE_NODE, OURS, TWO_NODES, Configure, ids

LITEFS: dict[str, Any] = {
    **TWO_NODES,
    "SECRET": "x" * 32,
    "NODES": {
        name: {**node, "URL": f"http://{node['ADDRESS']}:8000", "PUBLIC_URL": f"https://{name}.example"}
        for name, node in cast(dict[str, dict[str, str]], TWO_NODES["NODES"]).items()
    },
}


@pytest.fixture(autouse=True)
def middleware(configure: Configure, monkeypatch: pytest.MonkeyPatch) -> None:
    configure(LITEFS, default=OURS)
    monkeypatch.setattr(settings, "MIDDLEWARE", [MIDDLEWARE, "other.Middleware"])


def only_message() -> CheckMessage:
    (message,) = [*check_forwarding(None), *check_middleware_order(None)]
    return message


def test_valid_settings() -> None:
    assert check_forwarding(None) == []


def test_an_own_litefs_needs_a_secret_to_forward(configure: Configure) -> None:
    configure({"PRIMARY_URL": "http://primary:8000"})
    assert ids([only_message()]) == ["E030"]
    assert '["SECRET"]' in only_message().msg
    with pytest.raises(ImproperlyConfigured, match="SECRET"):
        LiteFSMiddleware(HttpResponse)


@pytest.mark.parametrize(
    ("mode", "missing", "code"),
    [("forward", "URL", "E031"), ("redirect", "PUBLIC_URL", "E031")],
)
def test_setting_required_by_forwarding_mode(configure: Configure, mode: str, missing: str, code: str) -> None:
    litefs: dict[str, Any] = deepcopy(LITEFS) | {"FORWARDING": mode}
    del litefs["NODES"]["b"][missing]
    configure(litefs)
    assert ids([only_message()]) == [code]
    assert f'["{missing}"]' in only_message().msg
    with pytest.raises(ImproperlyConfigured, match=missing):
        LiteFSMiddleware(HttpResponse)


@pytest.mark.parametrize("secret", [{}, {"SECRET": None}, {"SECRET": ""}], ids=["missing", "None", "empty"])
@pytest.mark.parametrize("election", [{"PRIMARY": "a"}, {"LEADER_ELECTION": "raft"}], ids=["static", "raft"])
def test_unset_secret_is_one_error(configure: Configure, secret: dict[str, Any], election: dict[str, Any]) -> None:
    configure({"NODE": "a", "NODES": LITEFS["NODES"], **election, **secret})
    errors = [message for message in run_checks(tags=["litefs_settings"]) if message.level >= ERROR]
    assert [message.msg.partition(":")[0] for message in errors] == ['LITEFS["SECRET"]']


def test_replay_and_single_node_require_nothing(configure: Configure) -> None:
    configure({**TWO_NODES, "FORWARDING": "replay"})
    assert check_forwarding(None) == []
    configure(ONE_NODE)
    assert check_forwarding(None) == []


@pytest.mark.parametrize(
    ("before", "expected"),
    [
        ("django_prometheus.middleware.PrometheusBeforeMiddleware", []),
        ("opentelemetry.instrumentation.django.middleware.otel_middleware._DjangoMiddleware", []),
        ("opentelemetry.instrumentation.django.middleware.sqlcommenter_middleware.SqlCommenter", []),
        ("elasticapm.contrib.django.middleware.TracingMiddleware", []),
        ("django.contrib.sessions.middleware.SessionMiddleware", ["E032"]),
        ("other.Middleware", ["W033"]),
    ],
)
@pytest.mark.parametrize("kind", [list, tuple])
def test_middleware_order(
    monkeypatch: pytest.MonkeyPatch, before: str, expected: list[str], kind: Callable[[Any], Any]
) -> None:
    monkeypatch.setattr(settings, "MIDDLEWARE", kind([before, MIDDLEWARE, "last.Middleware"]))
    messages = check_middleware_order(None)
    assert ids(messages) == expected
    assert all(repr(before) in message.msg for message in messages)


def test_cluster_without_middleware(configure: Configure, monkeypatch: pytest.MonkeyPatch) -> None:
    assert check_missing_middleware(None) == []
    monkeypatch.setattr(settings, "MIDDLEWARE", ["other.Middleware"])
    (message,) = check_missing_middleware(None)
    assert ids([message]) == ["W031"]
    configure(ONE_NODE)
    assert check_missing_middleware(None) == []


@pytest.mark.parametrize(
    ("url", "is_reported"),
    [
        ("http://203.0.113.7:8000", True),
        ("http://[2001:db8::7]:8000", True),
        ("https://203.0.113.7:8000", False),
        ("http://10.0.0.1:8000", False),
        ("http://100.64.0.1:8000", False),
        ("http://[::1]:8000", False),
        ("http://localhost:8000", False),
        ("http://no-such-host.invalid:8000", False),
    ],
)
def test_unencrypted_url(configure: Configure, url: str, is_reported: bool) -> None:
    litefs = deepcopy(LITEFS)
    litefs["NODES"]["b"]["URL"] = url
    configure(litefs)
    found = check_encryption(None)
    assert ids(found) == (["E033"] if is_reported else [])
    assert all('LITEFS["NODES"]["b"]["URL"]' in message.msg for message in found)
    assert all(message.level == ERROR for message in found)


def test_unencrypted_primary_url(configure: Configure) -> None:
    configure({"PRIMARY_URL": "http://203.0.113.7:8000", "SECRET": "x" * 32})
    assert ids(check_encryption(None)) == ["E033"]


@pytest.mark.parametrize(
    ("key", "fallbacks", "expected"),
    [("x" * 32, [], ["E034"]), ("other", [b"y" * 32], ["E034"]), ("other", ["older"], []), ("", [], [])],
)
def test_secret_is_a_key_of_django(configure: Configure, key: str, fallbacks: list[Any], expected: list[str]) -> None:
    configure({**LITEFS, "SECRET": ["x" * 32, "y" * 32]})
    with override_settings(SECRET_KEY=key, SECRET_KEY_FALLBACKS=fallbacks):
        assert ids(check_secret(None)) == expected


def test_middleware_not_used(configure: Configure, monkeypatch: pytest.MonkeyPatch) -> None:
    configure({**TWO_NODES, "ENABLED": False})
    assert check_forwarding(None) == []
    with pytest.raises(MiddlewareNotUsed):
        LiteFSMiddleware(HttpResponse)
    configure(TWO_NODES, default={**OURS, "NAME": ":memory:"})
    with pytest.raises(MiddlewareNotUsed):
        LiteFSMiddleware(HttpResponse)
    configure(TWO_NODES)
    monkeypatch.setattr(settings, "MIDDLEWARE", ["other.Middleware"])
    assert check_forwarding(None) == []


def test_app_is_missing() -> None:
    """Without it, there are neither system checks nor commands."""
    with (
        override_settings(INSTALLED_APPS=["django.contrib.contenttypes"]),
        pytest.raises(ImproperlyConfigured, match="missing in INSTALLED_APPS"),
    ):
        LiteFSMiddleware(HttpResponse)


@pytest.mark.parametrize(
    ("backend", "expected"),
    [("channels.layers.InMemoryChannelLayer", ["W014"]), ("channels_redis.core.RedisChannelLayer", [])],
)
def test_channels(backend: str, expected: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    assert run_check(channels_warnings) == []
    monkeypatch.setattr(settings, "CHANNEL_LAYERS", {"default": {"BACKEND": backend}}, raising=False)
    assert ids(run_check(channels_warnings)) == expected
