from __future__ import annotations

from django.core.management.base import CommandError, CommandParser

from litefs_django.management.backup_options import add_url_argument, database_names, find_file, find_url, format_moment
from litefs_django.management.base import LiteFSCommand, command_errors, format_size


class Command(LiteFSCommand):
    help = "Shows from when to when each database can be restored."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("name", nargs="?", metavar="NAME", help="One database: its alias, or its file name.")
        parser.add_argument(
            "--verify", action="store_true", help="Also restore the newest state as a test. This needs no disk space."
        )
        add_url_argument(parser)

    def handle(self, *, name: str | None, verify: bool, url: str | None, **options: object) -> None:
        base = find_url(url)
        missing = False
        for file in database_names().values() if name is None else [find_file(name, url)]:
            with command_errors("Nothing was changed."):
                missing |= not self._show(base, file, verify=verify)
        if missing:
            raise CommandError("Not all databases have a backup.")

    def _show(self, base: str, file: str, *, verify: bool) -> bool:
        # These need packages that only sites with a backup have.
        from litefs_django._litefs.backup.overview import overview
        from litefs_django._litefs.backup.restore import prove
        from litefs_django._litefs.backup.store import BackupStore, database_url

        store = BackupStore(database_url(base, file), mkdir=False)
        found = overview(store)
        if found is None:
            self.stdout.write(f"{file}: no backup in {store.url}")
            return False
        proved = f"last tested {format_moment(found.proved_at)}" if found.proved_at else "not tested yet"
        self.stdout.write(
            f"{file}: {format_moment(found.first)} to {format_moment(found.last)}; {format_size(found.size)}; {proved}"
        )
        for start, end in found.gaps:
            self.stdout.write(f"  nothing between {format_moment(start)} and {format_moment(end)}")
        if verify:
            prove(store)
            self.stdout.write("  restored as a test: the checksum is correct")
        return True
