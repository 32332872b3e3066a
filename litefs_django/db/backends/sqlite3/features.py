"""Features that differ from Django's SQLite backend, and the tests of Django's that do not apply."""

import sqlite3
from contextlib import closing
from functools import cached_property
from typing import Any

from django.db.backends.sqlite3 import features


class DatabaseFeatures(features.DatabaseFeatures):
    @cached_property
    def supports_json_field(self) -> bool:  # type: ignore[override]
        # Django opens the connection for this, since 6.1 also in the system check of a JSONField. `manage.py check`
        # would need a running LiteFS.
        with closing(sqlite3.connect(":memory:")) as memory:
            try:
                memory.execute("SELECT JSON('1')")
            except sqlite3.OperationalError:
                return False
        return True

    @cached_property
    def django_test_skips(self) -> dict[str, set[str]]:  # type: ignore[override]
        skips: dict[str, set[str]] = super().django_test_skips
        connection: Any = self.connection
        if not connection.is_on_litefs:
            return skips
        return skips | {
            "On LiteFS's primary transactions begin IMMEDIATE, and this test asserts a bare BEGIN.": {
                "backends.base.test_base.DatabaseWrapperLoggingTests.test_commit_debug_log",
                "backends.sqlite.tests.TestTransactionMode.test_default_transaction_mode",
            },
            "supports_json_field asks SQLite without a connection, and this test asserts the connection's error.": {
                "backends.sqlite.test_features.FeaturesTests.test_supports_json_field_operational_error",
            },
            "Its mock of ensure_connection() calls itself if a backend extends that method.": {
                "test_utils.tests.AssertNumQueriesUponConnectionTests.test_ignores_connection_configuration_queries",
            },
            # test_default_transaction_mode, skipped above, opens the connection that this one would leave alone.
            "In a file database it closes the test runner's own connection if no test before it has opened one.": {
                "backends.sqlite.tests.ThreadSharing.test_database_sharing_in_threads",
            },
        }
