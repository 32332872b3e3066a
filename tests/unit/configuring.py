"""Settings for tests of the system checks, and helpers to run the checks."""

from collections.abc import Callable
from typing import Any

from django.core import checks as django_checks
from django.core.cache import caches  # noqa: F401  # W004 needs a loaded module that uses a cache
from django.core.checks import CheckMessage
from django.core.checks.registry import registry

from litefs_django import checks
from litefs_django.conf import site_conf

OURS = {"ENGINE": site_conf.ENGINE, "NAME": "db.sqlite3"}
# The alias, and a backend that extends ours.
OTHER_ENGINES = ["litefs_django.db.backends.litefs", "tests.support.project.extended_backend"]
ONE_NODE = {"NODE": "a", "NODES": {"a": {"ADDRESS": "10.0.0.1"}}}
TWO_NODES: dict[str, Any] = {
    "NODE": "a",
    "PRIMARY": "a",
    "SECRET": "x" * 32,
    "NODES": {"a": {"ADDRESS": "10.0.0.1"}, "b": {"ADDRESS": "10.0.0.2"}},
}

Check = Callable[..., list[CheckMessage]]
# The type of the `configure` fixture.
Configure = Callable[..., None]


def all_checks() -> list[Check]:
    """Return the system checks of litefs_django, by name."""
    found: list[Any] = [each for each in registry.get_checks(include_deployment_checks=True) if checks.TAG in each.tags]
    return sorted(found, key=lambda check: str(check.__name__))


def ids(messages: list[CheckMessage]) -> list[str]:
    return [str(message.id).removeprefix("litefs_django.") for message in messages]


def run(*, deploy: bool = False) -> list[CheckMessage]:
    return django_checks.run_checks(tags=[checks.TAG], include_deployment_checks=deploy)
