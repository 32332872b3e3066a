"""Finds what uses a cache or sends mail in a site, so that a warning can name its cause.

The settings and the loaded modules show a use. An import inside a function, and a tag in a template, do not.
"""

import sys
from collections.abc import Collection, Iterable
from contextlib import suppress
from types import ModuleType

import django.core.cache
from django.conf import settings
from django.core import mail
from django.core.cache import DEFAULT_CACHE_ALIAS, cache, caches
from django.middleware.cache import CacheMiddleware, UpdateCacheMiddleware
from django.urls import get_resolver, reverse
from django.utils.module_loading import import_string
from django.views.decorators.cache import cache_page

from litefs_django.conf import site_conf

# These packages use a cache or send mail only if other code asks for it.
_ON_REQUEST = ("django", "litefs_django", "ninja", "rest_framework")
_THROTTLES = ("rest_framework.throttling", "ninja.throttling")


def cache_user(alias: str) -> str:
    """Return a setting or a module that uses this entry of CACHES; "" if there is none."""
    if alias == settings.SESSION_CACHE_ALIAS and "cache" in settings.SESSION_ENGINE:
        return "SESSION_ENGINE"
    has_middleware = any(name.startswith("django.middleware.cache.") for name in settings.MIDDLEWARE)
    if alias == settings.CACHE_MIDDLEWARE_ALIAS and has_middleware:
        return "MIDDLEWARE"
    if alias == DEFAULT_CACHE_ALIAS and getattr(settings, "REST_FRAMEWORK", {}).get("DEFAULT_THROTTLE_CLASSES"):
        return 'REST_FRAMEWORK["DEFAULT_THROTTLE_CLASSES"]'
    users: list[object] = [caches, django.core.cache, cache_page]  # the code may name any alias
    if alias == DEFAULT_CACHE_ALIAS:
        users += [cache, UpdateCacheMiddleware, CacheMiddleware]
    return _find_importer(users, _THROTTLES if alias == DEFAULT_CACHE_ALIAS else ())


def mail_sender() -> str:
    """Return a setting, a module or a URL that makes the site send mail; "" if there is none."""
    for name in ("ADMINS", "MANAGERS"):
        if getattr(settings, name):
            return name
    senders = (mail, mail.send_mail, mail.send_mass_mail, mail.EmailMessage, mail.EmailMultiAlternatives)
    return _find_importer(senders) or _find_password_reset()


def _find_password_reset() -> str:
    for name in ("password_reset", "admin_password_reset"):
        with suppress(Exception):  # there is no such URL, or Django reports the error
            return reverse(name)
    return ""


def _find_importer(objects: Iterable[object], modules: Collection[str] = ()) -> str:
    """Return a loaded module that has imported one of the `objects`, or a class of the `modules`."""
    # On a node, an import could query a database that hangs, and litefs_check must still end.
    if not site_conf.is_enabled():
        _import_site()
    wanted = set(map(id, objects))
    for name, module in sorted(sys.modules.copy().items()):
        # Reading a lazy module would import it.
        if name.partition(".")[0] in _ON_REQUEST or type(module) is not ModuleType:
            continue
        for value in list(vars(module).values()):
            if id(value) in wanted or (type(value) is type and value.__module__ in modules):
                return name
    return ""


def _import_site() -> None:
    """Import what a server imports beyond the apps. Django reports the errors."""
    with suppress(Exception):
        get_resolver().url_patterns  # noqa: B018  # imports the views
    for name in (*settings.MIDDLEWARE, *settings.AUTHENTICATION_BACKENDS):
        with suppress(Exception):
            import_string(name)
