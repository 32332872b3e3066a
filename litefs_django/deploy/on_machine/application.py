"""The site's application for gunicorn, which gets its requests from Caddy through a Unix socket.

Caddy sends the address of its peer as X-Forwarded-For, and the peer's own X-Forwarded-For as Proxied.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import django
from django.conf import settings
from django.core.exceptions import (
    AppRegistryNotReady,
    BadRequest,
    ImproperlyConfigured,
    PermissionDenied,
    SuspiciousOperation,
)
from django.core.signals import got_request_exception
from django.core.wsgi import get_wsgi_application
from django.http import Http404
from django.urls import get_resolver
from django.utils.module_loading import import_string

from litefs_django.deploy.layout import MAX_WAIT, NOT_SAVED, RETRY_AFTER
from litefs_django.deploy.on_machine.client_address import Proxies
from litefs_django.deploy.on_machine.site_log import print_warnings

_FORWARDED_FOR = b"x-forwarded-for"
_PROXIED = b"proxied"
_HEADERS = [("Content-Type", "text/plain"), ("Retry-After", RETRY_AFTER)]


def post_worker_init(worker: object) -> None:
    """Signal to server.py that a worker has loaded the application. This is a hook of gunicorn."""
    if path := os.environ.get("LITEFS_READY_FILE"):
        Path(path).touch()


def wsgi(path: str, trusted_proxies: Sequence[str] = ()) -> Callable[..., Any]:
    """Return the WSGI application at the dotted `path`, which gets the visitor's address and no expired request."""
    site = _prepare(import_application(path))
    proxies = Proxies(trusted_proxies)

    def application(environ: dict[str, Any], start_response: Callable[..., object]) -> Any:
        if _has_expired(environ.get("HTTP_X_REQUEST_START", "")):
            start_response("503 Service Unavailable", _HEADERS)
            return [NOT_SAVED]
        peer = environ.get("HTTP_X_FORWARDED_FOR", "")
        chain = environ.pop("HTTP_PROXIED", "")
        client = proxies.client(peer, chain)
        environ["REMOTE_ADDR"] = client
        if "HTTP_X_FORWARDED_FOR" in environ:
            environ["HTTP_X_FORWARDED_FOR"] = client
        return site(environ, start_response)

    return application


def asgi(path: str, trusted_proxies: Sequence[str] = ()) -> Callable[..., Any]:
    """Return the ASGI application at the dotted `path`, which gets the visitor's address and no expired request."""
    site = _prepare(import_application(path))
    proxies = Proxies(trusted_proxies)

    async def application(scope: dict[str, Any], receive: Any, send: Any) -> None:
        headers = dict(scope.get("headers", ()))
        if scope["type"] == "http" and _has_expired(headers.get(b"x-request-start", b"").decode("latin-1")):
            sent = [(name.lower().encode(), value.encode()) for name, value in _HEADERS]
            await send({"type": "http.response.start", "status": 503, "headers": sent})
            await send({"type": "http.response.body", "body": NOT_SAVED})
            return
        peer = headers.get(_FORWARDED_FOR, b"").decode("latin-1")
        chain = headers.get(_PROXIED, b"").decode("latin-1")
        client = proxies.client(peer, chain)
        site_headers = []
        for name, value in scope.get("headers", ()):
            if name == _FORWARDED_FOR:
                site_headers.append((name, client.encode("latin-1")))
            elif name != _PROXIED:
                site_headers.append((name, value))
        await site({**scope, "client": (client, 0), "headers": site_headers}, receive, send)

    return application


def import_application(path: str) -> Any:
    """Import the site's application. Its module comes before django.setup(), because it may prepare the environment."""
    if not path:
        return get_wsgi_application()
    try:
        return import_string(path)
    except AppRegistryNotReady:
        # Many sites import their consumers and models first, which works with runserver.
        django.setup(set_prefix=False)
    return import_string(path)


def _prepare(site: Callable[..., Any]) -> Callable[..., Any]:
    """Check the loaded site, and send its errors to the journal."""
    # server.py sets this variable for a server that must not write. Only reader_settings.py ensures that.
    is_reader = "LITEFS_COPY_PATH" in os.environ
    if is_reader and not any(name.endswith(".ReadOnlyMiddleware") for name in settings.MIDDLEWARE):
        raise ImproperlyConfigured("wsgi.py or asgi.py forces its settings. Use os.environ.setdefault() there.")
    # Django imports the views at the first request. A release in which that fails must not start.
    get_resolver().url_patterns  # noqa: B018
    print_warnings()
    got_request_exception.connect(_log_failing_error_page)
    return site


def _log_failing_error_page(**kwargs: object) -> None:
    """Log why a page like 404.html cannot be rendered. Django logs only the status 500."""
    error = cause = sys.exception()
    while cause is not None and not isinstance(cause, Http404 | PermissionDenied | BadRequest | SuspiciousOperation):
        cause = cause.__context__
    if cause is not None:
        logging.getLogger("django.request").error("Error while handling %s", type(cause).__name__, exc_info=error)


def _has_expired(start: str) -> bool:
    """Return True for a request whose visitor has given up. It must not write when the server is back, hours later."""
    return start.isdecimal() and time.time() > int(start) + MAX_WAIT + 1
