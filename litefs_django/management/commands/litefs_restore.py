"""`manage.py litefs_restore NAME --at TIME --output FILE`: a database as it was at any moment."""

from __future__ import annotations

from pathlib import Path

from django.core.management.base import BaseCommand, CommandError, CommandParser

from litefs_django._litefs.system.atomic_file import AtomicFile
from litefs_django.management.backups import (
    add_url_argument,
    find_file,
    find_url,
    format_moment,
    offering_another_moment,
    parse_moment,
)
from litefs_django.management.copying import command_errors, format_size
from litefs_django.management.progress import InterruptibleProgress


class Command(BaseCommand):
    help = "Restores a database from its backup into a new SQLite file, as it was at any moment."
    requires_system_checks = []  # it must work even if a check fails

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("name", metavar="NAME", help="The database's alias in DATABASES, or its file name.")
        parser.add_argument(
            "--at", metavar="TIME", help="In the project's time zone, like '2026-12-24 17:59:30'. Default: the newest."
        )
        parser.add_argument("--output", type=Path, metavar="FILE", required=True, help="A new file.")
        add_url_argument(parser)

    def handle(
        self, *, name: str, at: str | None, output: Path, url: str | None, verbosity: int, **options: object
    ) -> None:
        moment = parse_moment(at) if at is not None else None
        base = find_url(url)
        # These need packages that only sites with a backup have.
        from litefs_django._litefs.backup.restore import restore_at
        from litefs_django._litefs.backup.store import BackupStore, database_url

        if output.exists() or output.is_symlink():
            raise CommandError(f"{output} exists. Choose another name.")
        file = find_file(name, url)
        with (
            command_errors(f"{output} was not created."),
            offering_another_moment(),
            InterruptibleProgress(self.stdout, verbosity) as progress,
        ):
            store = BackupStore(database_url(base, file), mkdir=False)
            with AtomicFile(output.absolute()) as part:
                chosen = restore_at(
                    store,
                    moment.timestamp() if moment else None,
                    part.path,
                    lambda done, total: progress.step("Restoring", done, total),
                )
                size = format_size(part.path.stat().st_size)
                part.put(part.target)
        if verbosity > 0:
            self.stdout.write(
                f"{output}: {file} as it was after its last transaction at {format_moment(chosen.end.time / 1000)}"
                f"{', the newest in the backup' if chosen.is_newest else ''}; {size}. Its checksum is correct.\n"
                f"To put it into the running cluster: manage.py litefs_import {name} {output}"
            )
