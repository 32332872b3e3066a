"""`manage.py litefs_shrink`: free the unused space of a database."""

from django.core.management.base import CommandError, CommandParser

import litefs_django.management.unix_only  # noqa: F401
from litefs_django.data import copying
from litefs_django.data.shrinking import shrink
from litefs_django.management.base import LiteFSCommand, add_noinput_argument, confirm
from litefs_django.system.formatting import format_size


class Command(LiteFSCommand):
    help = "Makes a database as small as its data, on all nodes. Writes wait or fail meanwhile. Run it on the primary."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "name",
            nargs="?",
            default="default",
            metavar="NAME",
            help='The database\'s alias in DATABASES, or its file name. Default: "default".',
        )
        add_noinput_argument(parser, "Begin without asking.")

    def handle(self, *, name: str, interactive: bool, **options: object) -> None:
        database = copying.find_database(name)
        name = f"{database.alias!r} ({database.database_file.path.name})"

        def approve(size: int) -> None:
            question = f"Shrink database {name}, now {format_size(size)}, and block its writes meanwhile"
            if interactive and not confirm(question):
                raise CommandError("Nothing was changed. Use --noinput to begin without a question.")

        size, new_size = shrink(database, approve, self.output)
        if new_size < size:
            self.log(f"Database {name} has shrunk from {format_size(size)} to {format_size(new_size)}.")
        else:
            self.log(f"Database {name} has {format_size(size)}, and cannot be smaller.")
