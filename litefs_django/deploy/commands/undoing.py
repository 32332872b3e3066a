"""Finds the command that undoes a restore (DESIGN.md, "The undo of a restore")."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from datetime import UTC, datetime

from litefs_django.deploy import layout
from litefs_django.deploy.common.intent import Intent
from litefs_django.deploy.common.site import read_result
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.machine import Machine

_BACKUP_TIMEOUT = 30  # seconds
_KEPT = layout.STATE / "litefs/replaced"
# Sent as source code, because on_machine/tasks.py of 32061063 and older has no such function.
# The arguments are the timeout, the second and the databases.
CHECK = f"""
import contextlib, django, json, sqlite3, sys, time
django.setup()
from django.db import connections
from django.db.migrations.loader import MigrationLoader
from litefs_django import conf
from litefs_django._litefs.backup.catalog import Catalog
from litefs_django._litefs.backup.errors import BackupError
from litefs_django._litefs.backup.plan import plan
from litefs_django._litefs.backup.store import BackupStore, database_url

settings = conf.read()
aliases = {{database.name: database.alias for database in settings.databases}}
deadline = time.monotonic() + int(sys.argv[1])

def last_transaction(name):
    while True:
        try:
            store = BackupStore(database_url(settings.backup, name), mkdir=False)
            return plan(Catalog(store), int(sys.argv[2]) + 0.999).end
        except BackupError:
            if time.monotonic() > deadline:
                raise
        time.sleep(0.5)

def unknown_migrations(alias, path):
    loader = MigrationLoader(connections[alias])
    known = {{*loader.disk_migrations, *loader.applied_migrations}}
    known.update(tuple(key) for each in loader.disk_migrations.values() for key in each.replaces)
    with contextlib.closing(sqlite3.connect(path.as_uri() + "?immutable=1", uri=True)) as copy:
        if not copy.execute("SELECT 1 FROM sqlite_master WHERE name = 'django_migrations'").fetchone():
            return []
        applied = copy.execute("SELECT app, name FROM django_migrations WHERE app NOT LIKE '%.%'")
        return [".".join(key) for key in applied if key not in known]

found = {{"error": "", "unproved": [], "migrations": []}}
for name in sys.argv[3:]:
    try:
        end = last_transaction(name)
    except BackupError as error:
        found["error"] = str(error)
        break
    txid = end.last % (1 << 48)  # without the number of the history
    kept = settings.data_path / "replaced" / f"{{name}}-{{txid:016x}}"
    if not end.size:  # the site had deleted this database
        continue
    if not kept.is_file():
        found["unproved"].append(name)
    elif name in aliases:
        found["migrations"] += unknown_migrations(aliases[name], kept)
print({layout.RESULT!r}, json.dumps(found))
"""


def describe_undo(primary: Machine, intent: Intent, options: Sequence[str]) -> str:
    """Return the advice for a restore that has replaced the data. `options` choose the deployment."""
    copies = f"The machine that was the primary keeps the replaced data in {_KEPT}, for litefs_import."
    if not intent.undo_second:  # 5fa90df5 and older store none
        return f"Warning: the moment that undoes this restore was not recorded. {copies}"
    moment = datetime.fromtimestamp(intent.undo_second, UTC).isoformat(" ")
    command = shlex.join(["manage.py", "litefs_deploy", "restore", moment, *options])
    arguments = (str(_BACKUP_TIMEOUT), str(intent.undo_second), *intent.databases)
    try:
        found = read_result(primary.ask("run", intent.target, "python", "-c", CHECK, *arguments))
    except DeployError as error:
        reason = str(error).splitlines()[-1]
        return f"Warning: the undo of this restore was not checked ({reason}). {copies} Or try: {command}"
    if found["error"]:
        return (
            f"Warning: the backup cannot undo this restore now: {found['error']} {copies} If the backup catches up, "
            f"try: {command}"
        )
    if found["unproved"]:
        return (
            f"Warning: an undo from the backup may lack the last writes to {', '.join(found['unproved'])}. {copies} "
            f"The nearest undo is: {command}"
        )
    if found["migrations"]:
        migrations = ", ".join(sorted(set(found["migrations"])))
        return f"To undo this restore, first deploy code with the migrations {migrations}. Then run: {command}"
    return f"To undo this restore, and all writes after it, run: {command}"
