"""`manage.py litefs_backups`: list or verify the backup, or make this node its writer."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from django.core.management.base import CommandError, CommandParser

import litefs_django.management.unix_only  # noqa: F401
from litefs_django.backup import status_file
from litefs_django.backup.errors import DamagedBackup, LateFile, NotInBackup
from litefs_django.backup.node_record import NodeRecord, Permit
from litefs_django.backup.opening import open_store
from litefs_django.conf import site_conf
from litefs_django.conf.required import require_supervised_settings
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.conf.validators import database_name_problem
from litefs_django.data.moments import format_moment
from litefs_django.data.output import command_errors
from litefs_django.data.restoring import offering_moments
from litefs_django.db.used_ids import MAY_BE_REUSED
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.litefs.page_checksums import EMPTY
from litefs_django.litefs.positions import Position
from litefs_django.litefs.transaction_files import last_positions
from litefs_django.management.backup_options import add_url_argument, database_names, find_file, find_url
from litefs_django.management.base import LiteFSCommand
from litefs_django.system.formatting import format_size
from litefs_django.system.waiting import wait_for

if TYPE_CHECKING:
    from litefs_django.backup.overview import RestorableRange
    from litefs_django.backup.store import BackupStore

_TAKEOVER_TIMEOUT = 120.0  # seconds


class Command(LiteFSCommand):
    help = "Shows from when to when each database can be restored."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("name", nargs="?", metavar="NAME", help="One database: its alias, or its file name.")
        parser.add_argument(
            "--verify",
            action="store_true",
            help="First read every file, and restore the newest state as a test. This needs no disk space.",
        )
        parser.add_argument(
            "--take-over",
            action="store_true",
            help="Make this primary write the backup, although it has refused to. The stored moments stay restorable.",
        )
        add_url_argument(parser)

    def handle(self, *, name: str | None, verify: bool, take_over: bool, url: str | None, **options: object) -> None:
        if take_over and (verify or url is not None):
            raise CommandError("--take-over cannot be combined with --verify or --url.")
        base = find_url(url)
        with command_errors("Nothing was changed."):
            if take_over:
                files = [find_file(name)] if name else [*database_names().values(), *_local_positions()]
                self._take_over(base, list(dict.fromkeys(files)))
                return
            files = [find_file(name)] if name else _all_files(base, is_own=url is None)
        problems = set()
        for file in files:
            with command_errors("Nothing was changed."):
                try:
                    with offering_moments("--at"):
                        problems.add(self._show(open_store(base, file), file, verify=verify))
                except (NotInBackup, DamagedBackup) as error:  # the other databases are still shown
                    problems.add(str(error))
        problems.discard("")
        if problems:
            raise CommandError(" ".join(sorted(problems)))

    def _show(self, store: BackupStore, file: str, *, verify: bool) -> str:
        """Print the backup of one database. Return its problem, or ""."""
        # These need packages that only sites with a backup have.
        from litefs_django.backup import overview
        from litefs_django.backup.catalog import Catalog
        from litefs_django.backup.restore import prove

        catalog = Catalog(store)
        if verify:
            with self.progress() as progress:
                overview.verify(catalog, lambda path: progress.step(f"Reading {path}"))
        ranges = overview.overview(catalog)
        if not ranges:
            self.stdout.write(f"{file}: no backup in {store.url}")
            return "Not all databases have a backup."
        mark = catalog.mark
        proved = f"last tested {format_moment(mark.proved_at)}" if mark and mark.proved_at else "not tested yet"
        first = min(span.first for span in ranges)
        last = max(span.last for span in ranges)
        size = sum(span.size for span in ranges)
        self.stdout.write(f"{file}: {_format_span(first, last)}; {format_size(size)}; {proved}")
        self._show_histories(ranges, current=catalog.histories[-1].name)
        if mark is not None and mark.end is not None and mark.end.checksum == EMPTY:
            self.stdout.write("  the database was deleted; earlier moments can be restored with --at")
        if mark is not None and status_file.is_recent_upload(mark.unfinished_at):
            self.stdout.write(f"  {status_file.UNFINISHED_UPLOAD}.")
        damage = [error for error in catalog.unusable.values() if not isinstance(error, LateFile)]
        for error in damage:
            self.stdout.write(f"  {error}")
        if verify:
            prove(Catalog(store, catalog.unusable))
            self.stdout.write("  the newest state was restored as a test: the checksum is correct")
        if not any(span.history is catalog.histories[-1] and not span.is_cut_off for span in ranges):
            return (
                "The newest state cannot be restored. A running primary repairs that; litefs_status shows its errors."
            )
        return "The backup contains damaged files." if damage else ""

    def _show_histories(self, ranges: list[RestorableRange], current: str) -> None:
        is_single = [span.history.name for span in ranges] == [current]
        indent = "  " if is_single else "    "
        for span in ranges:
            if not is_single:
                state = "current" if span.history.name == current else "left behind"
                self.stdout.write(f"  history {span.history.name} ({state}): {_format_span(span.first, span.last)}")
            for start, end in span.gaps:
                self.stdout.write(f"{indent}nothing between {format_moment(start)} and {format_moment(end)}")
            if span.is_cut_off:
                self.stdout.write(
                    f"{indent}nothing after {format_moment(span.last)}: later transactions are incomplete"
                )

    def _take_over(self, url: str, files: list[str]) -> None:
        settings = require_supervised_settings()
        if os.geteuid() != settings.data_path.stat().st_uid:
            raise CommandError(
                f"--take-over writes into {settings.data_path}. Run it as the user that runs litefs_run."
            )
        if not files:
            return
        if not LiteFSMount(settings.mount_path).is_primary(files[0]):
            raise CommandError(f"{settings.cluster.this_name!r} is not the primary. Run --take-over on the primary.")
        open_store(url, files[0])  # fails if the disk is not mounted
        with command_errors("Some backups may have been taken over. See litefs_status."):
            self._grant_and_wait(settings, url, files)

    def _grant_and_wait(self, settings: LiteFSSettings, url: str, files: list[str]) -> None:
        """Give the backup process a permit for each database, and wait until it has used them."""
        from litefs_django.backup.cluster_memory import place_of
        from litefs_django.backup.records import read_mark
        from litefs_django.backup.store import BackupStore, database_url

        granted: dict[str, NodeRecord] = {}
        try:
            for file in reversed(files):  # the backup process begins the others after the first one
                store = BackupStore(database_url(url, file))
                record = NodeRecord(settings.data_path, file, store.url)
                former = read_mark(store)
                if former is not None and former.place == place_of(settings.data_path) and not record.memory.refusal:
                    self.log(f"{file}: this node already writes {store.url}.")
                else:
                    granted[file] = record
                    record.grant(Permit(former.token if former else "", is_forced=True))
            for file, record in reversed(granted.items()):
                where = database_url(url, file)
                if not _wait_until_used(record):
                    reason = status_file.read(settings.run_path).get(file, status_file.BackupStatus()).error
                    raise CommandError(f"litefs_run has not taken over {where}. {reason}".strip())
                self.log(f"{file}: this node now writes {where}. litefs_status shows when the backup is complete.")
                self.log(f"The site continues without any writes that only the backup has. {MAY_BE_REUSED}")
        finally:
            for record in granted.values():
                record.revoke()


def _wait_until_used(record: NodeRecord) -> bool:
    """Return True once the backup process has removed the permit, or False after a timeout."""
    return wait_for(lambda: record.permit() is None, _TAKEOVER_TIMEOUT)


def _local_positions() -> dict[str, Position]:
    """Return the positions of this node's databases that a backup can store; none on another computer."""
    try:
        found = last_positions(site_conf.read().data_path) if site_conf.is_enabled() else {}
    except PermissionError:  # another user runs litefs_run
        return {}
    return {name: found[name] for name in sorted(found) if not database_name_problem(name)}


def _all_files(url: str, *, is_own: bool) -> list[str]:
    """Return the databases that the backup has, or should have. `is_own` is True if this node writes to `url`."""
    from litefs_django.backup.discovery import find_added

    configured = database_names().values()
    local = [name for name, position in _local_positions().items() if not position.is_deletion] if is_own else []
    return [*configured, *sorted({*find_added(url, configured), *local}.difference(configured))]


def _format_span(first: float, last: float) -> str:
    return f"{format_moment(first)} to {format_moment(last)}"
