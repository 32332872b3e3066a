"""An alias of `litefs_django.db.backends.sqlite3`."""

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper

__all__ = ["DatabaseWrapper"]
