"""`manage.py litefs_import NAME FILE`: replace a database."""

from pathlib import Path

from django.core.management.base import CommandError, CommandParser

import litefs_django.management.unix_only  # noqa: F401
from litefs_django.data import copying
from litefs_django.data.importing import Content, describe_kept, import_file
from litefs_django.management.base import LiteFSCommand, add_noinput_argument, confirm
from litefs_django.system.formatting import format_size

_MUCH_SPACE = 1_000_000  # unused bytes from which litefs_shrink is suggested


class Command(LiteFSCommand):
    help = "Replaces a database on all nodes with a SQLite file, and keeps the old content. Run it on the primary."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("name", metavar="NAME", help="The database's alias in DATABASES, or its file name.")
        parser.add_argument("file", type=Path, metavar="FILE", help="The SQLite file. It is not changed.")
        add_noinput_argument(parser, "Replace without asking.")

    def handle(self, *, name: str, file: Path, interactive: bool, **options: object) -> None:
        database = copying.find_database(name)
        name = copying.describe(database)

        def approve(old_size: int, content: Content) -> None:
            question = f"Replace {name}, now {format_size(old_size)}, on all nodes with {file} ({content})"
            if interactive and not confirm(question):
                raise CommandError("Nothing was imported. Use --noinput to import without a question.")

        done = import_file(database, file, approve, self.output)
        kept = describe_kept(done.kept)
        self.log(f"Imported {file} ({done.content}) into {name}, now at {done.position}; {done.checked}.{kept}")
        if done.old_size - done.content.size >= _MUCH_SPACE:
            self.log(f"The database keeps its size of {format_size(done.old_size)}. litefs_shrink makes it smaller.")
