"""Sites that store their log in the database."""

from __future__ import annotations

from typing import Any

import pytest

from tests.cluster.forwarding.conftest import StartSite

pytestmark = pytest.mark.cluster

LOGGING: dict[str, Any] = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"line": {"format": "LOG {levelname} {name} {message}", "style": "{"}},
    "handlers": {
        "console": {"class": "logging.StreamHandler", "formatter": "line"},
        "database": {"class": "tests.cluster.forwarding.log_handler.SafeDatabaseHandler", "level": "WARNING"},
    },
    "root": {"handlers": ["console", "database"], "level": "INFO"},
}
ERROR = "Internal Server Error: /broken/"


@pytest.mark.slow
def test_errors_of_a_replica(start_site: StartSite) -> None:
    """The primary stores them. Without one, they are in the log of the replica, and visitors get the usual page."""
    site = start_site("gunicorn", {"LOGGING": LOGGING}, FORWARDING_TIMEOUT=2)
    site.start()
    replica = site.replica
    assert replica.fetch("GET", "/broken/").status == 500
    site.wait_equal()
    assert replica.fetch("GET", "/authors/").json["names"].count(ERROR) == 1
    before = len(replica.logged())
    site.primary.litefs_node.kill()
    assert replica.fetch("GET", "/broken/").status == 503
    assert f"LOG ERROR django.request {ERROR}" in replica.logged()[before:]
