"""Settings of a Django project on one node, for the processes of `connections.python`."""

from __future__ import annotations

import gc
import json
import os

# Tests start thousands of processes, and garbage collection is a third of each start. Benchmarks keep the default.
if "LITEFS_TEST_SESSION" in os.environ:
    gc.set_threshold(50_000)

SECRET_KEY = "only for tests"
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "litefs_django",
    "tests.cluster",
]
LITEFS = json.loads(os.environ["LITEFS_TEST_LITEFS"])
DATABASES = {
    "default": {
        "ENGINE": os.environ.get("LITEFS_TEST_ENGINE", "litefs_django.db.backends.sqlite3"),
        "NAME": os.environ["LITEFS_TEST_DATABASE"],
        "OPTIONS": json.loads(os.environ.get("LITEFS_TEST_OPTIONS", "{}")),
    }
}
# There are no requests.
SILENCED_SYSTEM_CHECKS = ["litefs_django.W031"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
USE_TZ = True
