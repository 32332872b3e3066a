"""The finding for a site with an SQLite backend of its own."""

from collections.abc import Sequence

from django.conf import settings
from django.db import connections

from litefs_django.conf import site_conf
from litefs_django.deploy import layout
from litefs_django.deploy.review.findings import Finding, listing


def replaced_engines() -> list[str]:
    """Return the aliases with an SQLite backend that is neither Django's nor extends this app's."""
    return [
        alias
        for alias, database in settings.DATABASES.items()
        if not database.get("ENGINE", "django.db.").startswith("django.db.")
        if not site_conf.uses_litefs(database) and not site_conf.is_in_memory(database)
        if connections[alias].vendor == "sqlite"
    ]


def as_replaced_engine(aliases: Sequence[str], *, is_deployed: bool) -> Finding:
    """Return the finding for aliases that have the same ENGINE."""
    engine = settings.DATABASES[aliases[0]]["ENGINE"]
    places = [f'DATABASES["{alias}"]["ENGINE"]' for alias in aliases]
    lines = [
        "# litefs_backend/base.py, beside manage.py",
        f"from {engine} import base",
        f"from {site_conf.ENGINE} import base as litefs",
        "class DatabaseWrapper(litefs.DatabaseWrapper, base.DatabaseWrapper): pass",
        f"# at the end of {layout.SETTINGS_FILE if is_deployed else 'your settings'}",
        *(f'{place} = "litefs_backend"' for place in places),
    ]
    if not is_deployed and not hasattr(settings, "LITEFS"):
        lines.append('LITEFS = {"ENABLED": False}  # for runserver; the nodes enable it')
    message = f"{listing(places)}: the nodes need this app's backend, and so lack what {engine!r} adds."
    return Finding("W117", message, "Combine the two:", lines)
