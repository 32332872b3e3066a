"""Lists the databases of a backup, and makes this node its writer, for litefs_backups."""

import os
from collections.abc import Callable, Collection

from django.core.management.base import CommandError

from litefs_django.backup import status_file
from litefs_django.backup.node_record import NodeRecord, TakeoverPermit
from litefs_django.backup.opening import open_store
from litefs_django.conf import site_conf
from litefs_django.conf.required import require_supervised_settings
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.conf.validators import database_name_problem
from litefs_django.data.output import command_errors
from litefs_django.db.used_ids import MAY_BE_REUSED
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.litefs.positions import Position
from litefs_django.litefs.transaction_files import last_positions
from litefs_django.system.waiting import wait_for

_TAKEOVER_TIMEOUT = 120.0  # seconds


def all_files(url: str, configured: Collection[str], *, is_own: bool) -> list[str]:
    """Return the databases that the backup has, or should have.

    `configured` has the file names of those in DATABASES. `is_own` is True if this node writes to `url`.
    """
    from litefs_django.backup.discovery import find_added

    local = [name for name, position in local_positions().items() if not position.is_deletion] if is_own else []
    return [*configured, *sorted({*find_added(url, configured), *local}.difference(configured))]


def local_positions() -> dict[str, Position]:
    """Return the positions of this node's databases that a backup can store; none on another computer."""
    try:
        found = last_positions(site_conf.read().data_path) if site_conf.is_enabled() else {}
    except PermissionError:  # another user runs litefs_run
        return {}
    return {name: found[name] for name in sorted(found) if not database_name_problem(name)}


def take_over_backups(url: str, files: list[str], log: Callable[[str], None]) -> None:
    """Make this primary write the backups of these databases. Raise CommandError, LiteFSError or OSError."""
    settings = require_supervised_settings()
    if os.geteuid() != settings.data_path.stat().st_uid:
        raise CommandError(f"--take-over writes into {settings.data_path}. Run it as the user that runs litefs_run.")
    if not files:
        return
    if not LiteFSMount(settings.mount_path).is_primary(files[0]):
        raise CommandError(f"{settings.cluster.this_name!r} is not the primary. Run --take-over on the primary.")
    open_store(url, files[0])  # fails if the disk is not mounted
    with command_errors("Some backups may have been taken over. See litefs_status."):
        _grant_and_wait(settings, url, files, log)


def _grant_and_wait(settings: LiteFSSettings, url: str, files: list[str], log: Callable[[str], None]) -> None:
    """Give the backup process a permit for each database, and wait until it has used them."""
    from litefs_django.backup.cluster_memory import place_of
    from litefs_django.backup.records import read_manifest
    from litefs_django.backup.store import BackupStore, database_url

    granted: dict[str, NodeRecord] = {}
    try:
        for file in reversed(files):  # the backup process begins the others after the first one
            store = BackupStore(database_url(url, file))
            record = NodeRecord(settings.data_path, file, store.url)
            former = read_manifest(store)
            if former is not None and former.place == place_of(settings.data_path) and not record.memory.refusal:
                log(f"{file}: this node already writes {store.url}.")
            else:
                granted[file] = record
                record.grant(TakeoverPermit(former.token if former else "", is_forced=True))
        for file, record in reversed(granted.items()):
            where = database_url(url, file)
            if not _wait_until_used(record):
                reason = status_file.read(settings.run_path).get(file, status_file.BackupStatus()).error
                raise CommandError(f"litefs_run has not taken over {where}. {reason}".strip())
            log(f"{file}: this node now writes {where}. litefs_status shows when the backup is complete.")
            log(f"The site continues without any writes that only the backup has. {MAY_BE_REUSED}")
    finally:
        for record in granted.values():
            record.revoke()


def _wait_until_used(record: NodeRecord) -> bool:
    """Return True once the backup process has removed the permit, or False after a timeout."""
    return wait_for(lambda: record.permit() is None, _TAKEOVER_TIMEOUT)
