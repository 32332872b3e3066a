"""Runs the system check that `also_check` has registered for a function."""

from collections.abc import Callable
from inspect import unwrap

from django.core.checks import CheckMessage
from django.core.checks.registry import registry


def run_check(function: Callable[[], object]) -> list[CheckMessage]:
    (check,) = (check for check in registry.get_checks(include_deployment_checks=True) if unwrap(check) is function)
    return list(check(app_configs=None, databases=None))
