"""A project's ENGINE that combines this backend with another one, like GeoDjango's for SpatiaLite."""

from __future__ import annotations

from typing import Any

from django.db.backends.sqlite3 import base, features, operations

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper as LiteFSWrapper


class OtherWrapper(base.DatabaseWrapper):
    """Has the attributes and methods that GeoDjango's class has, and a function instead of an extension."""

    features_class: Any = features.DatabaseFeatures
    ops_class: Any = operations.DatabaseOperations

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        connection = super().get_new_connection(conn_params)
        connection.create_function("shout", 1, str.upper)
        return connection


class DatabaseWrapper(OtherWrapper, LiteFSWrapper):
    """The combination."""
