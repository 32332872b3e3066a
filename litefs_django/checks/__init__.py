"""System checks. docs/reference/checks.md describes each id; ids are never reused.

Importing this package registers them with Django. Checks of the machine are registered with `deploy=True`, so that
tests and other commands also run on machines without LiteFS.
"""

from litefs_django.checks import (  # noqa: F401  # registers the checks
    alerts,
    caches_sessions_uploads,
    configuration,
    forwarding,
    machine,
    other_packages,
    threads,
)
from litefs_django.checks.base import TAG

__all__ = ["TAG"]
