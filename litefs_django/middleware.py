"""Middleware that forwards requests to the primary, so that any node can serve any request.

Put it first in MIDDLEWARE (only monitoring tools may precede it):

    MIDDLEWARE = ["litefs_django.middleware.LiteFSMiddleware", *MIDDLEWARE]
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured, MiddlewareNotUsed
from django.http import HttpRequest
from django.http.response import HttpResponseBase
from django.middleware.gzip import GZipMiddleware
from django.utils.decorators import sync_and_async_middleware

from litefs_django.conf import site_conf

if TYPE_CHECKING:
    from litefs_django.forwarding.flow_runner import ForwardingMiddleware


@sync_and_async_middleware
def LiteFSMiddleware(get_response: Callable[[HttpRequest], Any]) -> ForwardingMiddleware:  # noqa: N802
    """Return the middleware. Django skips it if LiteFS is disabled, and in tests: they must not reach other nodes."""
    if not apps.is_installed("litefs_django"):
        raise ImproperlyConfigured('"litefs_django" is missing in INSTALLED_APPS.')
    if not site_conf.is_enabled() or not site_conf.database_files() or site_conf.is_test_run():
        raise MiddlewareNotUsed
    # This module needs Linux, but a project with LiteFS disabled must run on any system.
    from litefs_django.forwarding.flow_runner import ForwardingMiddleware

    return ForwardingMiddleware(get_response)


class CompressionMiddleware(GZipMiddleware):
    """Django's GZipMiddleware, except for streams, ranges, and requests that a BREACH attack could have caused.

    Put it directly after LiteFSMiddleware.
    """

    def process_response(self, request: HttpRequest, response: HttpResponseBase) -> HttpResponseBase:
        # In that attack, another site makes a browser request pages with secrets. Django's padding only slows it.
        has_credentials = request.META.get("HTTP_COOKIE") or request.META.get("HTTP_AUTHORIZATION")
        may_be_attack = has_credentials and request.META.get("HTTP_SEC_FETCH_SITE") not in ("same-origin", "none")
        # Django would hold the chunks of a stream back, and Content-Range counts uncompressed bytes.
        if may_be_attack or response.streaming or response.has_header("Content-Range"):
            return response
        return super().process_response(request, response)
