"""The settings of the fixture `shop`, and a client for its views."""

import itertools
import uuid
from typing import Any
from urllib.parse import urlencode

from tests.support.endpoint import Endpoint, Reply
from tests.support.machine import wait_until
from tests.support.service import FileService, Service
from tests.support.variants import exhaustive
from tests.support.visitor import Visitor

MIDDLEWARE = [
    "tests.support.project.shop_views.NamesNode",
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
# Relative paths are in the cluster's directory.
SETTINGS: dict[str, Any] = {
    "PAGES": "all",
    "ROOT_URLCONF": "tests.support.project.repeat_views",
    "MORE_APPS": ["tests.support.project.with_job"],
    "MIDDLEWARE": ["litefs_django.middleware.LiteFSMiddleware", *MIDDLEWARE],
    "STATIC_ROOT": "{node}-static",
    "CACHES": {
        "default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
        "files": {"BACKEND": "django.core.cache.backends.filebased.FileBasedCache", "LOCATION": "{node}-cache"},
        "table": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "cache_table"},
    },
}
# CI starts one such cluster with WSGI, and one with ASGI.
SERVERS = ["gunicorn", "sockets", exhaustive("wsgi"), exhaustive("uvicorn")]


class Customers:
    """Sends one request at a time to the views of project/shop_views.py. Their caches start empty."""

    def __init__(self, service: Service | FileService) -> None:
        self.service = service
        self.visitors = [Visitor() for _ in range(3)]
        self._prefix = uuid.uuid4().hex
        self._numbers = itertools.count()

    def skip(self) -> None:
        """Leave out a request that other customers have sent in vain."""
        next(self._numbers)

    def send(
        self, node: Endpoint, steps: str, view: str = "plain", method: str = "GET", body: Any = None, visitor: int = 0
    ) -> Reply:
        """Return the response once the site has sent request_finished. After a 503, no view has run."""
        name = f"r{next(self._numbers)}"
        query = urlencode({"steps": steps, "name": name, "service": self.service.url, "prefix": self._prefix})
        reply = self.visitors[visitor].fetch(node, method, f"/shop/{view}/?{query}", body)
        if reply.status != 503:
            wait_until(lambda: f"finished {name}" in self.service.calls, f"{name} has finished: {reply}", timeout=30)
        return reply
