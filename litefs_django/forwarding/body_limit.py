"""The largest body that a request may have. The workers and the middleware apply the same limit, on each node."""

import inspect
import re
from contextlib import suppress
from functools import cache, cached_property

from django.conf import global_settings, settings
from django.utils.module_loading import import_string

from litefs_django.conf.settings import LiteFSSettings
from litefs_django.forwarding import error_pages, function_calls, routing
from litefs_django.forwarding.error_pages import Abort
from litefs_django.forwarding.log import warn_rarely
from litefs_django.forwarding.url_search import may_have_view

# Bytes for a GET, and for a URL without a view: 2.5 MB, which Django accepts by default for a body without files.
SMALL_LIMIT: int = global_settings.DATA_UPLOAD_MAX_MEMORY_SIZE

_SETS_URLCONF = re.compile(r"""\.urlconf\s*=(?!=)|setattr\(\w+, ["']urlconf["']""")


class BodyLimit:
    """The limit for one request. `path` is its `path_info`."""

    def __init__(self, litefs: LiteFSSettings, method: str, path: str) -> None:
        self._litefs = litefs
        self._method = method
        self._path = path

    def check(self, size: int) -> None:
        """Raise Abort if the body may not have this many bytes."""
        if size > self._litefs.max_upload_size:
            raise Abort(error_pages.TOO_LARGE)
        if size <= SMALL_LIMIT:
            return
        if self._method in routing.SAFE_METHODS:
            raise Abort(error_pages.TOO_LARGE)
        if not self._may_be_served:
            with suppress(Exception):  # a log handler of the site, perhaps in the event loop
                warn_rarely(
                    "Refused a large body for a URL without a view. If a middleware or another application takes "
                    'uploads at such a URL, list its path in LITEFS["WRITES"].'
                )
            raise Abort(error_pages.TOO_LARGE)

    @cached_property
    def _may_be_served(self) -> bool:
        if self._path == function_calls.PATH or routing.matches(self._litefs.writes, self._path):
            return True
        return may_have_view(self._path) or any(map(_may_set_urlconf, settings.MIDDLEWARE))


@cache
def _may_set_urlconf(name: str) -> bool:
    """Return True if this middleware may replace ROOT_URLCONF for a request, as those for subdomains and tenants do.

    A middleware runs only after the body has arrived, so only its source can tell.
    """
    try:
        middleware = import_string(name)
        classes = middleware.__mro__[:-1] if inspect.isclass(middleware) else [middleware]  # without `object`
        modules = [inspect.getmodule(each) for each in classes]
        return any(module is None or _SETS_URLCONF.search(inspect.getsource(module)) for module in modules)
    except ImportError, OSError, TypeError:  # it has no source
        return True
