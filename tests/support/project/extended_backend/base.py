"""A project's ENGINE that combines this backend with another one, like GeoDjango's for SpatiaLite."""

from typing import Any

from django.db.backends.sqlite3 import base, features, operations

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper as LiteFSWrapper


class OtherFeatures(features.DatabaseFeatures):
    can_shout = True


class OtherOperations(operations.DatabaseOperations):
    shout_function = "shout"


class OtherWrapper(base.DatabaseWrapper):
    """Has what GeoDjango's class has, with a function instead of an extension, and cursors as django-prometheus's."""

    features_class: Any = OtherFeatures
    ops_class: Any = OtherOperations

    def create_cursor(self, name: str | None = None) -> Any:
        return self.connection.cursor(factory=base.SQLiteCursorWrapper)

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        connection = super().get_new_connection(conn_params)
        connection.create_function("shout", 1, str.upper)
        return connection


class DatabaseWrapper(LiteFSWrapper, OtherWrapper):
    """The combination."""
