"""`manage.py litefs_move ALIAS`: move a site from PostgreSQL or MySQL to SQLite."""

from django.core.management.base import BaseCommand, CommandParser
from django.db import connection

from litefs_django.data.converting.transfer import Transfer


class Command(BaseCommand):
    help = "Fills the default database, a new SQLite file, with the rows of a PostgreSQL or MySQL database."
    requires_system_checks = []  # migrate runs them

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("alias", metavar="ALIAS", help="The old database's alias in DATABASES. It is only read.")

    def handle(self, *, alias: str, verbosity: int, **options: object) -> None:
        moved = Transfer(alias).run()
        for sentence in moved.left_out:
            self.stderr.write(sentence, self.style.WARNING)
        if verbosity:
            file = connection.settings_dict["NAME"]
            self.stdout.write(f"Copied {moved.rows} rows of {moved.tables} tables to {file}, and compared them.")
