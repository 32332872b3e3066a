"""Settings of the project on a node. `Node.litefs` is LITEFS, and `Node.django` replaces other settings.

Tests start thousands of processes, so the project loads only what a test asks for. These keys of `Node.django` are no
settings of Django:

- PAGES: None, "visits" for the views that `Visitor.write` and `Visitor.read` use, or "all", with Django's admin.
- DATABASE: keys of the default database, such as ATOMIC_REQUESTS.
- SECOND_DATABASE, OTHER_DATABASE: True adds a database, on LiteFS or beside it.
- MORE_APPS, TEMPLATE_DIRS: lists.
- TRACING: True starts Sentry and OpenTelemetry.

In any value, "{node}" stands for the node's name.

Unlike a real site, this one has a default for LITEFS["READS"]: the pages that show a node's own copy. Pass `READS=[]`
to a cluster or to `serve` for the default of the product, or `READS=["*"]` to let replicas run each GET request.
"""

import gc
import json
import os
import socket
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from tests.support.project import OWN_COPY

# Garbage collection is a third of each start. Benchmarks keep the default.
if "LITEFS_TEST_SESSION" in os.environ:
    gc.set_threshold(50_000)

LITEFS = json.loads(os.environ["LITEFS_TEST_LITEFS"])
_changes = json.loads(os.environ.get("LITEFS_TEST_SETTINGS", "{}").replace("{node}", LITEFS.get("NODE", "")))
_pages = _changes.pop("PAGES", None)
if _host_name := _changes.pop("HOST_NAME", None):
    socket.gethostname = lambda: _host_name


def _has_reads_setting() -> bool:
    """Return False for the earlier releases, which reject the key. Some tests must not import the package yet."""
    package = find_spec("litefs_django")
    return package is not None and Path(str(package.origin)).with_name("forwarding").joinpath("routing.py").exists()


SECRET_KEY = "only for tests"
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "litefs_django",
    "tests.support.project",
    *_changes.pop("MORE_APPS", []),
]
DATABASES: dict[str, dict[str, Any]] = {
    "default": {"ENGINE": "litefs_django.db.backends.sqlite3", "NAME": "db.sqlite3", **_changes.pop("DATABASE", {})}
}
if _changes.pop("SECOND_DATABASE", False):
    DATABASES["second"] = DATABASES["default"] | {
        "NAME": "second.sqlite3",
        "OPTIONS": {"transaction_mode": "IMMEDIATE"},
    }
SILENCED_SYSTEM_CHECKS = []
if _changes.pop("OTHER_DATABASE", False):
    SILENCED_SYSTEM_CHECKS.append("litefs_django.W001")
    DATABASES["other"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"other-{LITEFS['NODE']}.sqlite3"}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
USE_TZ = True

if _pages is None:
    SILENCED_SYSTEM_CHECKS.append("litefs_django.W031")
else:
    MIDDLEWARE = ["litefs_django.middleware.LiteFSMiddleware", "django.contrib.sessions.middleware.SessionMiddleware"]
    ROOT_URLCONF = "tests.support.project.visits"
    ALLOWED_HOSTS = ["*"]
    if _has_reads_setting():
        LITEFS.setdefault("READS", OWN_COPY)
    LOGGING = {
        "version": 1,
        "disable_existing_loggers": False,
        "formatters": {"line": {"format": "LOG {levelname} {name} {message}", "style": "{"}},
        "handlers": {"stderr": {"class": "logging.StreamHandler", "formatter": "line"}},
        "root": {"handlers": ["stderr"], "level": "INFO" if _pages == "all" else "WARNING"},
        "loggers": {"django": {"handlers": [], "propagate": True}},
    }

if _pages == "all":
    INSTALLED_APPS += ["django.contrib.admin", "django.contrib.messages", "litefs_django.files"]
    MIDDLEWARE = [
        "litefs_django.middleware.LiteFSMiddleware",
        "tests.support.project.views.answers_at_once",
        "django.middleware.security.SecurityMiddleware",
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.common.CommonMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
        "tests.support.project.views.WritesAround",
    ]
    TEMPLATES = [
        {
            "BACKEND": "django.template.backends.django.DjangoTemplates",
            "DIRS": _changes.pop("TEMPLATE_DIRS", []),
            "APP_DIRS": True,
            "OPTIONS": {
                "context_processors": [
                    "django.template.context_processors.request",
                    "django.contrib.auth.context_processors.auth",
                    "django.contrib.messages.context_processors.messages",
                ],
            },
        },
    ]
    ROOT_URLCONF = "tests.support.project.urls"
    ALLOWED_HOSTS = ["127.0.0.1", "www.example.com"]
    CACHES = {
        "default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
        "table": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "cache_table"},
        "counters": {"BACKEND": "litefs_django.cache.DatabaseCache", "LOCATION": "cache_table"},
    }
    MESSAGE_STORAGE = "django.contrib.messages.storage.session.SessionStorage"
    REST_FRAMEWORK = {"DEFAULT_RENDERER_CLASSES": ["rest_framework.renderers.JSONRenderer"]}
    STATIC_URL = "static/"

if _changes.pop("TRACING", False):
    from tests.support.project import tracing  # slow to import

    tracing.start()

globals().update(_changes)
