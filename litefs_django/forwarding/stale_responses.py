"""Keeps stale responses from changing cookies, and from being cached."""

from __future__ import annotations

from importlib import import_module

from django.conf import settings
from django.http import HttpRequest
from django.http.response import HttpResponseBase

# Validators would let a cache keep the page, and a CDN prefers its own headers to Cache-Control.
_FOR_CACHES = ("ETag", "Expires", "Last-Modified", "CDN-Cache-Control", "Surrogate-Control", "X-Accel-Expires")


def forbid_caching(response: HttpResponseBase) -> None:
    for name in _FOR_CACHES:
        del response[name]
    response["Cache-Control"] = "no-store"


def keep_browser_unchanged(request: HttpRequest, response: HttpResponseBase) -> None:
    """Remove the cookies. For example, Django deletes that of a session which this node has not received yet."""
    for name in list(response.cookies):
        # The page's forms need this one, and it replaces nothing.
        is_first_token = name == settings.CSRF_COOKIE_NAME and name not in request.COOKIES
        if not is_first_token:
            del response.cookies[name]
    del response["Set-Cookie"]
    del response["Clear-Site-Data"]


def keep_session(response: HttpResponseBase) -> None:
    """Undo the deletion of the session cookie: this node may lack the session. An ended session stays invalid."""
    cookie = response.cookies.get(settings.SESSION_COOKIE_NAME)
    if cookie is None or cookie.value:
        return
    # Other engines may keep the session in the cookie, so that only its deletion logs the visitor out.
    store = import_module(settings.SESSION_ENGINE).SessionStore
    if hasattr(store, "get_model_class"):
        del response.cookies[settings.SESSION_COOKIE_NAME]
