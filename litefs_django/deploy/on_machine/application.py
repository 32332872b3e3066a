"""Wraps the site's WSGI or ASGI application for gunicorn. templates/gunicorn.conf.py-tpl calls `wsgi` or `asgi`.

Requests come from Caddy through a Unix socket, which has no client address. Caddy sends the visitor's address as
X-Forwarded-For, and the wrapper gives it to the site, also as X-Real-IP. It refuses a request that has waited in the
socket for too long.
"""

import logging
import os
import sys
import time
from collections.abc import Callable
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

from litefs_django.conf import site_conf
from litefs_django.deploy import pausing
from litefs_django.deploy.layout import MAX_WAIT, NOT_SAVED, RETRY_AFTER
from litefs_django.deploy.on_machine import real_ip
from litefs_django.deploy.on_machine.site_log import print_warnings
from litefs_django.forwarding import routing

_HEADERS = [("Content-Type", "text/plain"), ("Retry-After", RETRY_AFTER)]
_LOCAL = "127.0.0.1"  # the client of a request that has not passed through Caddy


def post_worker_init(worker: Any) -> None:
    """Signal to server.py that a worker has loaded the application. This is a hook of gunicorn."""
    if path := os.environ.get("LITEFS_READY_FILE"):
        Path(path).touch()
    if pausing.VARIABLE in os.environ:
        pausing.pause(pausing.Point.LOADED, worker.notify)


def wsgi(path: str) -> Callable[..., Any]:
    """Load the WSGI application at the dotted `path`, and return its wrapper."""
    site = _load(path)

    def application(environ: dict[str, Any], start_response: Callable[..., object]) -> Any:
        if _has_expired(environ.get("HTTP_X_REQUEST_START", "")):
            start_response("503 Service Unavailable", _HEADERS)
            return [NOT_SAVED]
        environ["REMOTE_ADDR"] = environ.get("HTTP_X_FORWARDED_FOR", _LOCAL)
        real_ip.set_in_environ(environ)
        return site(environ, start_response)

    return application


def asgi(path: str) -> Callable[..., Any]:
    """Load the ASGI application at the dotted `path`, and return its wrapper."""
    site = _load(path)

    async def application(scope: dict[str, Any], receive: Any, send: Any) -> None:
        headers = dict(scope.get("headers", ()))
        if scope["type"] == "http" and _has_expired(headers.get(b"x-request-start", b"").decode("latin-1")):
            sent = [(name.lower().encode(), value.encode()) for name, value in _HEADERS]
            await send({"type": "http.response.start", "status": 503, "headers": sent})
            await send({"type": "http.response.body", "body": NOT_SAVED})
            return
        client = headers.get(b"x-forwarded-for", b"").decode("latin-1") or _LOCAL
        await site(real_ip.with_header({**scope, "client": (client, 0)}), receive, send)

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


def _load(path: str) -> Any:
    """Import and check the site's application, and send its errors to the journal."""
    site = import_application(path)
    # server.py sets this variable for a server that must not write. Only reader_settings.py ensures that.
    is_reader = "LITEFS_COPY_PATH" in os.environ
    if is_reader and not any(name.endswith(".ReadOnlyMiddleware") for name in settings.MIDDLEWARE):
        raise ImproperlyConfigured("wsgi.py or asgi.py forces its settings. Use os.environ.setdefault() there.")
    # Django imports the views at the first request. A release in which that fails must not start.
    get_resolver().url_patterns  # noqa: B018
    # Only now is it known whether a view has @reads. server.py starts no reader without this file.
    marker = os.environ.get("LITEFS_READS_FILE")
    if marker and routing.has_reads(site_conf.get_settings().reads):
        Path(marker).touch()
    print_warnings()
    got_request_exception.connect(_log_failing_error_page)
    return site


def _log_failing_error_page(**kwargs: object) -> None:
    """Log why a page like 404.html cannot be rendered. Django logs only the status 500."""
    error = cause = sys.exception()
    # Django renders these pages while it handles the view's exception, so that is in the context of the error.
    while cause is not None and not isinstance(cause, Http404 | PermissionDenied | BadRequest | SuspiciousOperation):
        cause = cause.__context__
    if cause is not None:
        logging.getLogger("django.request").error("Error while handling %s", type(cause).__name__, exc_info=error)


def _has_expired(start: str) -> bool:
    """Return True for a request whose visitor has given up. It must not write when the server is back, hours later."""
    # Caddy's X-Request-Start is rounded down to whole seconds.
    return start.isdecimal() and time.time() > int(start) + MAX_WAIT + 1
