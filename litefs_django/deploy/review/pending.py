"""The task `find_pending`, which a dry run starts in the copy of the release."""

from typing import Any

from django.db import connections
from django.db.backends.sqlite3.base import DatabaseWrapper
from django.db.migrations.recorder import MigrationRecorder

from litefs_django.conf import site_conf
from litefs_django.deploy.on_machine import migrations


def find_pending(applied: dict[str, list[list[str]]]) -> dict[str, Any]:
    """Return the part of the rehearsal's result that needs no data.

    `applied` has each alias's apps and names.
    """
    pending = []
    for alias in site_conf.databases():
        # Django plans migrations from a database's records, so give it one with those of the machines.
        in_memory = connections[alias].settings_dict | {"NAME": ":memory:", "OPTIONS": {}}
        connections[alias] = DatabaseWrapper(in_memory, alias)
        for app, name in applied.get(alias, ()):
            MigrationRecorder(connections[alias]).record_applied(app, name)
        pending += migrations.pending_migrations(alias)
    return {
        "names": sorted(set(map(str, pending))),
        "obstacles": migrations.obstacles(pending),
        "are_additions": migrations.are_additions(pending),
        "has_later_migrations": any(map(migrations.has_unknown_migrations, site_conf.databases())),
    }
