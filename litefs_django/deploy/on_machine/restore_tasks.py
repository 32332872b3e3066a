"""The tasks of a restore: they make the files from the backup or a kept copy, import them, and check the undo."""

from __future__ import annotations

import shutil
import sqlite3
import time
from contextlib import closing, suppress
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING

from django.core.management import CommandError, call_command
from django.db import DatabaseError, connections
from django.db.migrations.recorder import MigrationRecorder

from litefs_django.backup.errors import BackupError, DamagedBackup, NotInBackup
from litefs_django.backup.opening import open_store
from litefs_django.conf import site_conf
from litefs_django.data.moments import format_moment, parse_moment
from litefs_django.data.restoring import describe_restored, local_page_count, offering_moments
from litefs_django.db.used_ids import MAY_BE_REUSED
from litefs_django.deploy.common.intent import Intent
from litefs_django.deploy.common.kept_copy import BEFORE_RESTORE, NO_BACKUP, copy_name, is_copy_name
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.on_machine import copies
from litefs_django.deploy.on_machine.copy_store import CopyStore
from litefs_django.deploy.on_machine.machine_files import read_text
from litefs_django.deploy.on_machine.migrations import known_migrations
from litefs_django.deploy.this_site import here
from litefs_django.directories import database
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.system.atomic_file import AtomicFile
from litefs_django.system.errors import LiteFSError
from litefs_django.system.formatting import as_sentence
from litefs_django.system.waiting import wait_for

if TYPE_CHECKING:
    from litefs_django.backup.plan import Plan

_RESTORE = "litefs_deploy restore"  # what the user types before a time
_PAUSE = 0.5  # seconds
_CLOCK_INTERVAL = 0.02  # seconds
_END_OF_SECOND = 0.999  # the backup's times are in milliseconds


def restore_copies(moment: str) -> dict[str, object]:
    """Restore all databases into files. Return their paths on the mount, a line about each, and the exact moment."""
    settings = site_conf.read()
    if not settings.backup:
        raise DeployError(NO_BACKUP)
    from litefs_django.backup.discovery import find_added  # needs the extra "backup"

    shutil.rmtree(here.RESTORED, ignore_errors=True)
    here.RESTORED.mkdir(mode=0o700)
    try:
        at = parse_moment(moment, _RESTORE)
    except CommandError as error:
        raise DeployError(f"{error} Nothing was changed.") from error
    aliases = {name: alias for alias, name in copies.names().items()}
    mount_paths = []
    lines = []
    for name in [*aliases, *find_added(settings.backup, aliases)]:
        copy = here.RESTORED / name
        try:
            summary = _restore(settings.backup, copy, at)
        except (CommandError, LiteFSError, OSError, sqlite3.Error) as error:
            lacks_moment = isinstance(error, (NotInBackup, CommandError))  # the latter for a deleted database
            is_damaged = isinstance(error, DamagedBackup) and name != database.NAME
            if name in aliases or not (lacks_moment or is_damaged):
                raise DeployError(f"{as_sentence(error)} Nothing was changed.") from error
            # The site may not have had this database at that moment. That, or damage in one added database's
            # backup, must not prevent the restore of the others.
            lines.append(_describe_skipped(name, as_sentence(error)))
            continue
        mount_paths.append(str(settings.mount_path / name))
        lines.append(summary)
        if name in aliases:
            _refuse_later_migrations(aliases[name], copy)
        elif doubt := _carry_over_if_deleted(settings.backup, copy):
            lines.append(f"Warning: {name}: {doubt} {MAY_BE_REUSED}")
    return {"files": mount_paths, "lines": lines, "moment": at.isoformat(" ")}


def restore_kept(name: str) -> dict[str, object]:
    """Like `restore_copies`, from the copy with this name on this machine. The name stands for the moment."""
    settings = site_conf.read()
    store = CopyStore()
    shutil.rmtree(here.RESTORED, ignore_errors=True)
    here.RESTORED.mkdir(mode=0o700)
    try:
        kept = store.find(name)
        if kept is None:
            raise DeployError(f"The copy {name} is missing.")
        store.extract(kept, here.RESTORED)
        present = LiteFSMount(settings.mount_path, settings.run_path).database_names()
    except (LiteFSError, OSError) as error:
        raise DeployError(f"{as_sentence(error)} Nothing was changed.") from error
    lines = [
        f"The copy has {', '.join(kept.files)} as of {format_moment(kept.second)}. Its checksums are correct.",
        "All later writes to these databases are undone.",
    ]
    lines += [_describe_skipped(file, "The copy lacks it.") for file in sorted(present - kept.files.keys())]
    for file in sorted(kept.files.keys() - present):
        lines.append(f"Warning: {file} was deleted since. {MAY_BE_REUSED}")
    for alias, file in copies.names().items():
        if file in kept.files:
            _refuse_later_migrations(alias, here.RESTORED / file)
        else:
            (here.RESTORED / file).touch()  # it was empty then, which decides the release that fits
    return {"files": [str(settings.mount_path / file) for file in kept.files], "lines": lines, "moment": name}


def _describe_skipped(name: str, reason: str) -> str:
    files = ", so all present uploads and other shared files remain readable" if name == database.NAME else ""
    return f"Warning: {name} stays as it is{files}. {reason}"


def _refuse_later_migrations(alias: str, copy: Path) -> None:
    if later := sorted(find_later_migrations(alias, copy)):
        raise DeployError(
            f"At that moment, {copy.name} had migrations that this release lacks: {', '.join(later)}. Deploy a "
            "release with them first. Nothing was changed."
        )


def _restore(url: str, copy: Path, at: datetime) -> str:
    """Restore the database that has the copy's name. Return a line about it."""
    from litefs_django.backup.restore import restore  # needs the extra "backup"

    store = open_store(url, copy.name)
    with AtomicFile(copy) as part, offering_moments(_RESTORE):
        restored = restore(store, part.path, at.timestamp())
        summary = describe_restored(copy.name, restored, _RESTORE)
        part.put(copy)
    return summary


def _carry_over_if_deleted(url: str, copy: Path) -> str:
    """Take the used ids from the backup if litefs_import will find none on the node. Return any doubt, or ""."""
    from litefs_django.db.used_ids.from_backup import carry_over_newest  # needs the extra "backup"

    name = copy.name
    try:
        pages = local_page_count(site_conf.read().data_path, name)
        if pages is not None and pages > 1:  # more than the schema's page
            return ""
        return carry_over_newest(open_store(url, name), copy, copy.with_name(f"{name}-newest"))
    except (LiteFSError, OSError, sqlite3.Error) as error:
        raise DeployError(f"The last state of {name} cannot be read ({error}). Nothing was changed.") from error


def find_later_migrations(alias: str, copy: Path) -> list[str]:
    """Return the migrations in a copy of a database that neither this release nor the present data has."""
    with closing(sqlite3.connect(f"{copy.as_uri()}?immutable=1", uri=True)) as plain:
        if not plain.execute("SELECT 1 FROM sqlite_master WHERE name = 'django_migrations'").fetchone():
            return []
        # Rows with a dot in `app` are not migrations, but records of their progress.
        rows = plain.execute("SELECT app, name FROM django_migrations WHERE app NOT LIKE '%.%'")
        applied_then = [".".join(key) for key in rows]
    known = set(known_migrations())
    with suppress(DatabaseError):  # the present data may be damaged
        known.update(".".join(key) for key in MigrationRecorder(connections[alias]).applied_migrations())
    return [name for name in applied_then if name not in known]


def import_restored(files: list[str]) -> None:
    """Replace the databases at these paths on the mount by the files that `restore_copies` or `restore_kept` made."""
    intent = Intent.parse(read_text(here.INTENT))
    if intent and not is_copy_name(intent.moment):
        # The undo can select only whole seconds of the backup. The limit is for a clock that was set back.
        wait_for(lambda: time.time() >= intent.undo_second + 1, timeout=1, pause=_CLOCK_INTERVAL)
    for file in files:
        call_command("litefs_import", file, here.RESTORED / Path(file).name, interactive=False)


def check_undo(second: int, databases: list[str], timeout: float) -> dict[str, object]:
    """Compare the undo with the old content that litefs_import has kept.

    The undo is this machine's copy of this Unix second, or else the backup at the end of that second.

    ../DESIGN.md, "The undo of a restore", explains the check. The result has these keys:

    - `error`: the reason why the backup cannot be restored to that second, or ""
    - `unproved`: the databases whose undo may lack their last writes
    - `migrations`: those that the replaced data has, and this release lacks
    """
    settings = site_conf.read()
    aliases = {entry.name: entry.alias for entry in settings.databases}
    try:
        txids = _find_undo(second, databases, time.monotonic() + timeout)
    except BackupError as error:
        return {"error": str(error), "unproved": [], "migrations": []}
    unproved = []
    migrations = []
    for name, txid in txids.items():
        # litefs_import names its copy after the last TXID. If that is the undo's, both have the same data.
        kept = settings.data_path / "replaced" / f"{name}-{txid:016x}"
        if not kept.is_file():
            unproved.append(name)
        elif name in aliases:
            migrations += find_later_migrations(aliases[name], kept)
    return {"error": "", "unproved": unproved, "migrations": migrations}


def _find_undo(second: int, databases: list[str], deadline: float) -> dict[str, int]:
    """Return the last TXID of each database in the undo. It lacks those that the site had deleted."""
    if kept := CopyStore().find(copy_name(BEFORE_RESTORE, second)):
        return {name: kept.files[name].txid for name in databases if name in kept.files}
    if not site_conf.read().backup:
        raise BackupError("The site has no backup.")
    ends = {name: _plan_restore(name, second, deadline).end for name in databases}
    return {name: end.last for name, end in ends.items() if end.size}


def _plan_restore(name: str, second: int, deadline: float) -> Plan:
    """Wait until the backup has that second. Raise BackupError after the deadline."""
    # These need the extra "backup".
    from litefs_django.backup.catalog import Catalog
    from litefs_django.backup.plan import plan
    from litefs_django.backup.store import BackupStore, database_url

    url = site_conf.read().backup
    assert url is not None
    while True:
        try:
            return plan(Catalog(BackupStore(database_url(url, name), mkdir=False)), second + _END_OF_SECOND)
        except BackupError:
            if time.monotonic() > deadline:
                raise
        time.sleep(_PAUSE)
