"""The test runner for Django's own suite."""

from typing import Any
from unittest import TestCase, TestSuite

from django.test import SimpleTestCase
from django.test.runner import DiscoverRunner
from django.test.utils import iter_test_cases

# Their tests use the backend's classes without a query.
_ABOUT_BACKENDS = {"backends", "check_framework", "db_utils", "dbshell", "invalid_models_tests", "migrations", "schema"}


def _may_use_backend(test: TestCase) -> bool:
    """Return False for a SimpleTestCase without `databases`, in which Django refuses each query."""
    if type(test).__module__.partition(".")[0] in _ABOUT_BACKENDS:
        return True
    return not isinstance(test, SimpleTestCase) or bool(test.databases)


class Runner(DiscoverRunner):
    """Leaves out the tests that cannot touch a database."""

    def load_tests_for_label(self, label: str, discover_kwargs: dict[str, Any]) -> TestSuite:
        tests = super().load_tests_for_label(label, discover_kwargs)
        return self.test_suite(filter(_may_use_backend, iter_test_cases(tests)))
