"""Checks of LiteFSMiddleware."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from urllib.parse import urlsplit

from django.apps import AppConfig
from django.conf import settings
from django.core.checks import CheckMessage, Error, Warning, register

from litefs_django import conf
from litefs_django._litefs.config.conflicts import forwarding_problems
from litefs_django.checks.base import TAG, node_count, valid_settings

MIDDLEWARE = "litefs_django.middleware.LiteFSMiddleware"
# Packages whose middleware only observes. Most of them insert it at the first position when they start.
MONITORING = ("aws_xray_sdk", "django_prometheus", "elasticapm", "opentelemetry", "scout_apm")
SESSIONS_ELSEWHERE = tuple(f"django.contrib.sessions.backends.{kind}" for kind in ("cache", "file", "signed_cookies"))


@register(TAG, "litefs_settings")
def check_forwarding(app_configs: Sequence[AppConfig] | None, **kwargs: Any) -> list[CheckMessage]:
    """Report settings that FORWARDING needs and LITEFS lacks (E030, E031)."""
    configured = valid_settings()
    if configured is None or MIDDLEWARE not in settings.MIDDLEWARE:
        return []
    return [
        Error(f"{problem.setting}: {problem.message}", hint=problem.hint, id=f"litefs_django.{problem.code}")
        for problem in forwarding_problems(configured)
    ]


@register(TAG, "litefs_settings")
def check_middleware_order(app_configs: Sequence[AppConfig] | None, **kwargs: Any) -> list[CheckMessage]:
    """Report middleware before LiteFSMiddleware: Django's own (E032), and others, which may write (W033).

    Only Django's is an error, which stops commands: what other middleware does is unknown.
    """
    if valid_settings() is None or MIDDLEWARE not in settings.MIDDLEWARE:
        return []
    earlier = settings.MIDDLEWARE[: settings.MIDDLEWARE.index(MIDDLEWARE)]
    packages = {name: name.partition(".")[0] for name in earlier}
    djangos = [name for name, package in packages.items() if package == "django"]
    others = [name for name, package in packages.items() if package not in ("django", *MONITORING)]
    messages: list[CheckMessage] = []
    if djangos:
        messages.append(
            Error(
                f"MIDDLEWARE: {djangos[0]!r} comes before {MIDDLEWARE!r}, so its writes are not forwarded.",
                hint="Put LiteFSMiddleware first. Only monitoring tools may precede it.",
                id="litefs_django.E032",
            )
        )
    if others:
        messages.append(
            Warning(
                f"MIDDLEWARE: {others[0]!r} comes before {MIDDLEWARE!r}. If it writes to the database, requests fail "
                "on replicas.",
                hint='Put LiteFSMiddleware first. If the other one never writes, silence "litefs_django.W033".',
                id="litefs_django.W033",
            )
        )
    return messages


@register(TAG, "litefs_settings")
def check_missing_middleware(app_configs: Sequence[AppConfig] | None, **kwargs: Any) -> list[CheckMessage]:
    """Warn about a cluster without LiteFSMiddleware (W031)."""
    if not node_count() or not conf.has_databases() or MIDDLEWARE in settings.MIDDLEWARE:
        return []
    return [
        Warning(
            f"MIDDLEWARE: {MIDDLEWARE!r} is missing, so requests that write fail on replicas with NotPrimaryError.",
            hint="Put it first.",
            id="litefs_django.W031",
        )
    ]


@register(TAG, "litefs_port", deploy=True)
def check_encryption(app_configs: Sequence[AppConfig] | None, **kwargs: Any) -> list[CheckMessage]:
    """Warn about requests that are forwarded without encryption outside of private networks (W032)."""
    configured = valid_settings()
    if configured is None or not node_count():
        return []
    if MIDDLEWARE not in settings.MIDDLEWARE or configured.forwarding != "forward":
        return []
    from litefs_django._litefs.start.listening import public_addresses

    urls = {node.name: urlsplit(node.url or "") for node in configured.cluster.data_nodes}
    return [
        Warning(
            f'LITEFS["NODES"]["{name}"]["URL"]: requests are forwarded without encryption to '
            f"{', '.join(sorted(map(str, public)))}, a public address. Others can read passwords and cookies in them.",
            hint="Use an address on a private network, or https. If a VPN encrypts the connection, silence "
            '"litefs_django.W032".',
            id="litefs_django.W032",
        )
        for name, url in urls.items()
        if url.scheme == "http" and (public := public_addresses(url.hostname or ""))
    ]


@register(TAG, "litefs_project")
def check_saved_sessions(app_configs: Sequence[AppConfig] | None, **kwargs: Any) -> list[CheckMessage]:
    """Warn about sessions that make every request a write (W030)."""
    if valid_settings() is None or MIDDLEWARE not in settings.MIDDLEWARE:
        return []
    if not settings.SESSION_SAVE_EVERY_REQUEST or settings.SESSION_ENGINE in SESSIONS_ELSEWHERE:
        return []
    return [
        Warning(
            "SESSION_SAVE_EVERY_REQUEST: True forwards every request with a session to the primary.",
            hint="Set it to False.",
            id="litefs_django.W030",
        )
    ]
