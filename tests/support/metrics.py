"""A site with metrics and django-prometheus."""

from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from tests.support.fixtures import LONG_LEASE
from tests.support.node import Node

_MIDDLEWARE = [
    "django_prometheus.middleware.PrometheusBeforeMiddleware",
    "litefs_django.middleware.LiteFSMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django_prometheus.middleware.PrometheusAfterMiddleware",
]
# Options of `Cluster`.
WITH_METRICS: dict[str, Any] = {
    "server": "gunicorn",
    "django": {"MORE_APPS": ["django_prometheus"], "MIDDLEWARE": _MIDDLEWARE},
    "LEASE_TTL": LONG_LEASE,
    "METRICS": {},
}

Samples = dict[tuple[str, str], float]


def samples(node: Node) -> Samples:
    """Return the value of each metric, by name and by the value of its first label other than `le`."""
    return {
        (sample.name, next((value for name, value in sample.labels.items() if name != "le"), "")): sample.value
        for family in text_string_to_metric_families(node.fetch("GET", "/litefs/metrics").text)
        for sample in family.samples
    }
