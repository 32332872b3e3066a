"""Checks of LiteFSMiddleware."""

from collections.abc import Iterator
from urllib.parse import urlsplit

from django.conf import settings
from django.core.checks import CheckMessage, Error, Warning
from django.core.exceptions import ImproperlyConfigured
from django.utils.encoding import force_bytes

from litefs_django.checks.base import also_check, as_error, check, cluster_settings, own_litefs_settings, valid_settings
from litefs_django.conf import site_conf
from litefs_django.conf.conflicts import forwarding_problems
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.system import host_names
from litefs_django.system.addresses import PublicAddressError

MIDDLEWARE = "litefs_django.middleware.LiteFSMiddleware"
# Packages whose middleware only observes. Most of them insert it at the first position when they start.
MONITORING = ("aws_xray_sdk", "django_prometheus", "elasticapm", "opentelemetry", "scout_apm")
_DNS_TIMEOUT = 1.0  # seconds


def _middleware_settings() -> LiteFSSettings | None:
    return valid_settings() if MIDDLEWARE in settings.MIDDLEWARE else None


@check("settings", _middleware_settings)
def check_forwarding(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Report settings that FORWARDING needs and LITEFS lacks (E030, E031)."""
    return map(as_error, forwarding_problems(configured))


@check("settings", _middleware_settings)
def check_middleware_order(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Report middleware before LiteFSMiddleware (E032, W033)."""
    return middleware_order_messages()


def middleware_order_messages() -> Iterator[CheckMessage]:
    """Yield an error for Django's own middleware before LiteFSMiddleware, and a warning for others, which may write.

    Only Django's is an error, which stops commands: what other middleware does is unknown.
    """
    earlier = settings.MIDDLEWARE[: settings.MIDDLEWARE.index(MIDDLEWARE)]
    packages = {name: name.partition(".")[0] for name in earlier}
    if djangos := [name for name, package in packages.items() if package == "django"]:
        yield Error(
            f"MIDDLEWARE: {djangos[0]!r} comes before {MIDDLEWARE!r}, so it also runs on replicas, which cannot write.",
            hint="Put LiteFSMiddleware first. Only monitoring tools may precede it.",
            id="litefs_django.E032",
        )
    if others := [name for name, package in packages.items() if package not in ("django", *MONITORING)]:
        yield Warning(
            f"MIDDLEWARE: {others[0]!r} comes before {MIDDLEWARE!r}. If it writes to the database, requests fail "
            "on replicas.",
            hint='Put LiteFSMiddleware first. If the other one never writes, silence "litefs_django.W033".',
            id="litefs_django.W033",
        )


@check("settings", own_litefs_settings)
def check_route(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Warn if the replicas of a site's own LiteFS cannot reach the primary (W024)."""
    if configured.forwarding != "replay" and configured.cluster.primary_url is None:
        yield Warning(
            'LITEFS["PRIMARY_URL"] is missing, so replicas cannot forward requests.',
            hint='Set it, or on Fly.io set LITEFS["FORWARDING"] to "replay". With one machine, silence '
            '"litefs_django.W024".',
            id="litefs_django.W024",
        )


@check("settings", cluster_settings)
def check_missing_middleware(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Warn about a cluster without LiteFSMiddleware (W031)."""
    if site_conf.database_files() and MIDDLEWARE not in settings.MIDDLEWARE:
        yield Warning(
            f"MIDDLEWARE: {MIDDLEWARE!r} is missing, so replicas run each view, and fail at its first write.",
            hint="Put it first.",
            id="litefs_django.W031",
        )


@check("settings", valid_settings)
def check_secret(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Report a SECRET that is one of Django's keys (E034)."""
    return secret_errors(configured)


def secret_errors(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    try:
        keys = {force_bytes(key) for key in (settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS)}
    except ImproperlyConfigured:  # SECRET_KEY is empty
        return
    if keys.intersection(map(force_bytes, configured.secrets)):
        yield Error(
            'LITEFS["SECRET"]: is the same as SECRET_KEY, or as one of SECRET_KEY_FALLBACKS. Anyone who has seen that '
            "key, for example in the repository, could read and replace the databases.",
            hint="Generate another secret with secrets.token_urlsafe(32), and read it from an environment variable.",
            id="litefs_django.E034",
        )


@check("port", valid_settings, deploy=True)
def check_encryption(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Report an http URL with a public address (E033). Nodes refuse to connect there."""
    urls = {f'LITEFS["NODES"]["{node.name}"]["URL"]': node.url for node in configured.cluster.data_nodes}
    urls['LITEFS["PRIMARY_URL"]'] = configured.cluster.primary_url
    for key, text in urls.items():
        url = urlsplit(text or "")
        if url.scheme != "http" or "{name}" in url.netloc:
            continue
        try:
            host_names.resolve(url.hostname or "", _DNS_TIMEOUT, only_private=True)
        except PublicAddressError as error:
            yield Error(
                f"{key}: {error}. Others could read the pages, passwords and cookies that nodes forward.",
                hint="Use an address on a private network or a VPN, or an https URL.",
                id="litefs_django.E033",
            )
        except OSError:
            continue  # DNS may not know the name yet. Each connection checks its address, too.


@also_check("project", cluster_settings, deploy=True)
def channels_warnings() -> Iterator[CheckMessage]:
    """Warn about a channel layer of one process (W014)."""
    layers = getattr(settings, "CHANNEL_LAYERS", {})
    if any("InMemoryChannelLayer" in str(layer.get("BACKEND")) for layer in layers.values()):
        message = "Channels: InMemoryChannelLayer does not reach the consumers of other processes."
        yield Warning(message, hint="Use a channel layer that all processes share.", id="litefs_django.W014")
