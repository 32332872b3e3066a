"""`manage.py litefs_backups`: list or verify the backup, or make this node its writer."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.core.management.base import CommandError, CommandParser

import litefs_django.management.unix_only  # noqa: F401
from litefs_django.backup import status_file
from litefs_django.backup.errors import DamagedBackup, LateFile, NotInBackup
from litefs_django.backup.opening import open_store
from litefs_django.data.backups import all_files, local_positions, take_over_backups
from litefs_django.data.moments import format_moment
from litefs_django.data.output import command_errors
from litefs_django.data.restoring import offering_moments
from litefs_django.litefs.page_checksums import EMPTY
from litefs_django.management.backup_options import add_url_argument, database_names, find_file, find_url
from litefs_django.management.base import LiteFSCommand
from litefs_django.system.formatting import format_size

if TYPE_CHECKING:
    from litefs_django.backup.overview import RestorableRange
    from litefs_django.backup.store import BackupStore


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
                files = [find_file(name)] if name else [*database_names().values(), *local_positions()]
                take_over_backups(base, list(dict.fromkeys(files)), self.log)
                return
            files = [find_file(name)] if name else all_files(base, database_names().values(), is_own=url is None)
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
        manifest = catalog.manifest
        proved = (
            f"last tested {format_moment(manifest.proved_at)}" if manifest and manifest.proved_at else "not tested yet"
        )
        first = min(span.first for span in ranges)
        last = max(span.last for span in ranges)
        size = sum(span.size for span in ranges)
        self.stdout.write(f"{file}: {_format_span(first, last)}; {format_size(size)}; {proved}")
        self._show_histories(ranges, current=catalog.histories[-1].name)
        if manifest is not None and manifest.end is not None and manifest.end.checksum == EMPTY:
            self.stdout.write("  the database was deleted; earlier moments can be restored with --at")
        if manifest is not None and status_file.is_recent_upload(manifest.unfinished_at):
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


def _format_span(first: float, last: float) -> str:
    return f"{format_moment(first)} to {format_moment(last)}"
