"""Health checks and metrics under /litefs/. LiteFSMiddleware responds to them itself and never forwards them."""

import ipaddress
import os
import re
from collections.abc import Callable
from functools import partial

from django.http import HttpRequest, HttpResponse, JsonResponse
from django.utils.crypto import constant_time_compare
from django.utils.http import http_date

from litefs_django import node
from litefs_django.cluster.peers.applications import PROCESS_HEADER
from litefs_django.conf import site_conf
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.monitoring import health_checks
from litefs_django.system.extras import install_command

# Health checks and their query parameters.
_CHECKS = {"primary": (), "replica": ("lag",), "readiness": ("lag",), "serving": ("lag",), "liveness": ()}
_CHECK_PATHS = {f"/litefs/{name}" for name in _CHECKS}
# HAProxy sends OPTIONS by default.
_METHODS = ("GET", "HEAD", "OPTIONS")
_SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0}
_LAG = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,9})?)(ms|s|m)")

# Proxies add one of these headers. The client's address is then that of the proxy.
_PROXY_HEADERS = ("Forwarded", "Via", "X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto", "X-Real-IP")
_TOKEN = 'the token in LITEFS["METRICS"]["TOKEN"] as "Authorization: Bearer TOKEN"'


class InvalidParameter(ValueError):
    """A query parameter of the URL is unknown or has an invalid value."""


def is_endpoint(path: str, settings: LiteFSSettings) -> bool:
    """Return True if this module serves the path. Without METRICS, /litefs/metrics belongs to the project."""
    path = path.removesuffix("/")
    return path in _CHECK_PATHS or (path == "/litefs/metrics" and settings.metrics is not None)


def find_endpoint(request: HttpRequest) -> Callable[[], HttpResponse] | None:
    """Return the function that responds to this URL, or None for the project's own URLs. The function may block."""
    if not is_endpoint(request.path_info, site_conf.get_settings()):
        return None
    name = request.path_info.removeprefix("/litefs/").removesuffix("/")
    return partial(_respond, request, name)


def _respond(request: HttpRequest, name: str) -> HttpResponse:
    response: HttpResponse
    if request.method not in _METHODS:
        response = JsonResponse({"reason": f"Allowed methods: {', '.join(_METHODS)}."}, status=405)
        response["Allow"] = ", ".join(_METHODS)
    elif name == "metrics":
        response = _read_metrics(request)
    else:
        try:
            response = _run_check(request, name)
            # A replica's 503 is no error. Django would log it, and mail it to ADMINS.
            response._has_been_logged = True  # type: ignore[attr-defined]
        except InvalidParameter as error:
            response = JsonResponse({"reason": str(error)}, status=400)
    if name == "liveness":
        response[PROCESS_HEADER] = os.getpid()
    response["Content-Length"] = len(response.content)  # each chunk would wake the proxy and the client
    # The result of add_never_cache_headers(), without its parsing.
    response["Expires"] = http_date()
    response["Cache-Control"] = "max-age=0, no-cache, no-store, must-revalidate, private"
    return response


def _read_metrics(request: HttpRequest) -> HttpResponse:
    settings = site_conf.get_settings()
    if reason := access_problem(request, settings):
        return JsonResponse({"reason": reason}, status=403)
    try:
        from litefs_django.monitoring import node_metrics
    except ImportError as error:
        reason = f"Metrics need prometheus_client ({error}). Run: {install_command(['prometheus_client'])}"
        return JsonResponse({"reason": reason}, status=501)
    return HttpResponse(node_metrics.render(settings), content_type=node_metrics.CONTENT_TYPE)


def _run_check(request: HttpRequest, name: str) -> HttpResponse:
    """Respond with 200 if this node passes the check, otherwise with 503. Raise InvalidParameter."""
    settings = site_conf.get_settings()
    max_lag = _read_lag(request, _CHECKS[name])
    if name == "serving":  # "readiness" for the public, without names or reasons
        # In an outage, this node answers at most some pages in READS. It may be the only one that is cut off.
        is_ready = health_checks.is_ready(settings, max_lag) and not node.has_outage()
        return JsonResponse({"serving": is_ready}, status=200 if is_ready else 503)
    if name == "readiness" and request.META.get("HTTP_PREFER") == "return=minimal":  # RFC 7240
        return HttpResponse(status=200 if health_checks.is_ready(settings, max_lag) else 503)
    status, reason = health_checks.run_check(settings, name, max_lag)
    if _may_be_visitor(request, settings):
        return JsonResponse({name: not reason}, status=503 if reason else 200)
    content = {"node": status.name, "role": status.role, "primary": status.primary, "lag": status.lag, "reason": reason}
    return JsonResponse(content, status=503 if reason else 200)


def _may_be_visitor(request: HttpRequest, settings: LiteFSSettings) -> bool:
    """Return True if the request has passed a proxy, or comes from a public address that is not a node's."""
    if any(header in request.headers for header in _PROXY_HEADERS):
        return True
    address = _parse_address(request.META.get("REMOTE_ADDR") or "")
    return address is not None and address.is_global and not _is_of_node(address, settings)


def _is_of_node(address: ipaddress.IPv4Address | ipaddress.IPv6Address, settings: LiteFSSettings) -> bool:
    return address in (_parse_address(each.address) for each in settings.cluster.nodes)


def _read_lag(request: HttpRequest, allowed: tuple[str, ...]) -> float | None:
    """Return the parameter `lag` in seconds, or None without one. Raise InvalidParameter."""
    if not request.META.get("QUERY_STRING"):
        return None
    for name in request.GET:
        if name not in allowed:
            choices = f"Allowed: {', '.join(allowed)}." if allowed else "This URL has none."
            raise InvalidParameter(f"Unknown parameter {name[:50]!r}. {choices}")
    text = request.GET.get("lag")
    if text is None:
        return None
    match = _LAG.fullmatch(text)
    if match is None:
        units = ", ".join(_SECONDS)
        raise InvalidParameter(f"lag={text[:50]!r} is not a number with a unit ({units}), like 500ms or 2s.")
    return float(match[1]) * _SECONDS[match[2]]


def access_problem(request: HttpRequest, settings: LiteFSSettings) -> str:
    """Return the reason if this client has no access to the metrics, otherwise ""."""
    assert settings.metrics is not None, "Without METRICS, this URL is the project's"
    scheme, _, token = request.headers.get("Authorization", "").partition(" ")
    if scheme.lower() == "bearer":
        is_valid = any(constant_time_compare(token.strip(), valid) for valid in settings.metrics.tokens)
        return "" if is_valid else 'The token is not the one in LITEFS["METRICS"]["TOKEN"].'
    for header in _PROXY_HEADERS:
        if header in request.headers:
            return f"The request came through a proxy (header {header}). Send {_TOKEN}."
    address = _parse_address(request.META.get("REMOTE_ADDR") or "")
    if address is None:
        return f"The client's address is unknown, because the server listens on a Unix socket. Send {_TOKEN}."
    if settings.metrics.addresses is not None:
        is_allowed = any(address in network for network in settings.metrics.addresses)
    else:
        is_allowed = address.is_loopback or _is_of_node(address, settings)
    return "" if is_allowed else f'{address} is not in LITEFS["METRICS"]["ADDRESSES"]. Add it, or send {_TOKEN}.'


def _parse_address(address: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Return the IP address, or None for a host name and what servers pass for a Unix socket ("" or "localhost")."""
    try:
        ip = ipaddress.ip_address(address)
    except ValueError:
        return None
    return getattr(ip, "ipv4_mapped", None) or ip
