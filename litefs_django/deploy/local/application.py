"""Loads the site on this computer, and serves its static files."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import django
from django.apps import apps
from django.conf import settings
from django.contrib.staticfiles import finders
from django.core.exceptions import SuspiciousFileOperation
from django.http import HttpRequest
from django.http.response import HttpResponseBase
from django.urls import get_resolver
from django.utils._os import safe_join
from django.views.static import serve

from litefs_django.deploy.on_machine import real_ip
from litefs_django.deploy.on_machine.application import import_application
from litefs_django.deploy.on_machine.site_log import print_warnings
from litefs_django.deploy.on_machine.trial import is_static

if TYPE_CHECKING or django.VERSION < (6, 2):
    from django.utils.deprecation import MiddlewareMixin
else:
    from django.middleware import MiddlewareMixin


def wsgi(path: str) -> Callable[..., Any]:
    """Load the WSGI application at the dotted `path`, and return its wrapper, for gunicorn."""
    site = load(path)

    def application(environ: dict[str, Any], start_response: Callable[..., object]) -> Any:
        real_ip.set_in_environ(environ)
        return site(environ, start_response)

    return application


def asgi(path: str) -> Callable[..., Any]:
    """Load the ASGI application at the dotted `path`, and return its wrapper, for gunicorn."""
    site = load(path)

    async def application(scope: dict[str, Any], receive: Any, send: Any) -> None:
        await site(real_ip.with_header(scope), receive, send)

    return application


def load(path: str) -> Any:
    """Return the site's application."""
    settings.INSTALLED_APPS  # noqa: B018  # loads the settings, before wsgi.py can name those of the real database
    application = import_application(path)
    get_resolver().url_patterns  # noqa: B018  # as on the machines, a site whose views cannot be imported does not start
    print_warnings()
    return application


class StaticFiles(MiddlewareMixin):
    """Middleware that serves static files without collectstatic."""

    def process_request(self, request: HttpRequest) -> HttpResponseBase | None:
        path = _find_static(request.path.removeprefix(settings.STATIC_URL or "")) if is_static(request.path) else None
        return serve(request, os.path.basename(path), os.path.dirname(path)) if path else None


def _find_static(name: str) -> str | None:
    """Return the file's path. Also look in STATIC_ROOT, where some packages write."""
    with suppress(SuspiciousFileOperation, ValueError):
        found = finders.find(name) if name and apps.is_installed("django.contrib.staticfiles") else None
        paths = [found, safe_join(str(settings.STATIC_ROOT), name)]
        return next((path for path in paths if path and os.path.isfile(path)), None)
    return None


def static_files() -> dict[str, Path]:
    """Return the real path of each file that collectstatic would collect, and of the others in STATIC_ROOT, by name."""
    found: dict[str, str] = {}
    if apps.is_installed("django.contrib.staticfiles"):
        ignored = apps.get_app_config("staticfiles").ignore_patterns  # type: ignore[attr-defined]
        for finder in finders.get_finders():
            with suppress(OSError):  # the checks report a missing directory
                for name, storage in finder.list(ignored):
                    prefix = getattr(storage, "prefix", None) or ""
                    found.setdefault(os.path.join(prefix, name), storage.path(name))
    if settings.STATIC_ROOT:
        for directory, _, names in os.walk(settings.STATIC_ROOT):
            for path in (os.path.join(directory, name) for name in names):
                found.setdefault(os.path.relpath(path, settings.STATIC_ROOT), path)
    return {name: Path(os.path.realpath(path)) for name, path in found.items()}
