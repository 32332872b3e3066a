"""`manage.py litefs_restore NAME --output FILE`: write one database of the backup into a plain file."""

import os
import shlex
from functools import partial
from pathlib import Path

from django.core.management.base import CommandError, CommandParser

import litefs_django.management.unix_only  # noqa: F401
from litefs_django.backup.opening import open_store
from litefs_django.conf.settings import DIRECTORIES_DATABASE
from litefs_django.data.copying import find_side_file
from litefs_django.data.moments import parse_moment
from litefs_django.data.output import command_errors
from litefs_django.data.restoring import describe_restored, offering_moments
from litefs_django.management.backup_options import add_url_argument, find_file, find_url
from litefs_django.management.base import LiteFSCommand
from litefs_django.system.atomic_file import AtomicFile


class Command(LiteFSCommand):
    help = "Restores a database from its backup into a new SQLite file, as it was at any moment."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("name", metavar="NAME", help="The database's alias in DATABASES, or its file name.")
        parser.add_argument(
            "--at", metavar="TIME", help="In the project's time zone, like '2026-12-24 17:59:30'. Default: the newest."
        )
        parser.add_argument(
            "--history",
            help="A history that litefs_backups lists. Default: the one on which the site ran at that time.",
        )
        parser.add_argument("--output", type=Path, metavar="FILE", required=True, help="A new file.")
        add_url_argument(parser)

    def handle(
        self, *, name: str, at: str | None, history: str | None, output: Path, url: str | None, **options: object
    ) -> None:
        moment = parse_moment(at).timestamp() if at is not None else None
        base = find_url(url)
        # This needs packages that only sites with a backup have.
        from litefs_django.backup.restore import restore

        file = find_file(name)
        output = Path(output)
        _check_output(output)
        with command_errors(f"{output} was not created."), self.progress() as progress:
            store = open_store(base, file)
            with AtomicFile(output.absolute()) as part, offering_moments("--at"):
                restored = restore(store, part.path, moment, history, partial(progress.step, "Restoring"))
                summary = describe_restored(file, restored, "--at")
                _check_output(output)  # again, because the download may have taken long
                part.put(part.target)
        self.log(f"{output}: {summary}\n{_next_step(name, file, output)}")


def _next_step(name: str, file: str, output: Path) -> str:
    if file == DIRECTORIES_DATABASE.name:
        # An import would replace all uploads, although most owners miss only a few.
        return f"To get its files: manage.py litefs_files export DIRECTORY --from {shlex.quote(str(output))}"
    return f"To put it into the running cluster: manage.py litefs_import {shlex.join([name, str(output)])}"


def _check_output(output: Path) -> None:
    """Raise CommandError unless SQLite would take a file at this path for a new database."""
    if os.path.lexists(output):
        raise CommandError(f"{output} exists. Choose another name.")
    if found := find_side_file(output):
        raise CommandError(f"{found} exists, and SQLite would apply it to the restored database. Choose another name.")
