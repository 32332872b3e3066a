"""Sites that store their log in the database."""

from typing import Any

import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import Serve
from tests.support.pages import authors

LOGGING: dict[str, Any] = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"line": {"format": "LOG {levelname} {name} {message}", "style": "{"}},
    "handlers": {
        "console": {"class": "logging.StreamHandler", "formatter": "line"},
        "database": {"class": "tests.support.project.log_handler.DatabaseHandler", "level": "WARNING"},
    },
    "root": {"handlers": ["console", "database"], "level": "INFO"},
}
ERROR = "Internal Server Error: /broken/"


@pytest.mark.slow
def test_errors_of_a_replica(cluster: Cluster, serve: Serve) -> None:
    """The primary stores those of a view in READS. Without it, they are in the log of the replica."""
    replica = cluster.replica
    only_database = LOGGING | {"root": {"handlers": ["database"]}}
    serve("gunicorn", replica, django={"LOGGING": only_database}, READS=["*"], FORWARDING_TIMEOUT=0.2)
    assert replica.fetch("GET", "/broken/").status == 503
    replica.wait_for_line(ERROR)
    replica.wait_for_line("Traceback")
    serve("gunicorn", django={"LOGGING": LOGGING}, READS=["*"])
    assert replica.fetch("GET", "/broken/").status == 500
    cluster.wait_equal()
    assert authors(replica).count(ERROR) == 1
