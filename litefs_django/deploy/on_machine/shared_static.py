"""Serves the shared directories below STATIC_ROOT. Caddy leaves these to the site, because it cannot read a mount."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import django
from django.conf import settings
from django.core.exceptions import MiddlewareNotUsed
from django.http import HttpRequest
from django.http.response import HttpResponseBase
from django.views.static import serve

from litefs_django.deploy.on_machine.site_files.unshared import below_static

if TYPE_CHECKING or django.VERSION < (6, 2):
    from django.utils.deprecation import MiddlewareMixin
else:
    from django.middleware import MiddlewareMixin


class SharedStaticFiles(MiddlewareMixin):
    """The middleware, which node_settings.py installs."""

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        names = below_static(settings.LITEFS_DEPLOY.get("SHARED_DIRECTORIES", ()))  # type: ignore[misc]
        if not names:
            raise MiddlewareNotUsed
        super().__init__(get_response)
        self._prefixes = tuple(f"{settings.STATIC_URL}{name}/".lower() for name in names)  # Caddy ignores the case

    def process_request(self, request: HttpRequest) -> HttpResponseBase | None:
        if not request.path.lower().startswith(self._prefixes):
            return None
        name = request.path[len(settings.STATIC_URL or "") :]
        return serve(request, name, settings.STATIC_ROOT)
