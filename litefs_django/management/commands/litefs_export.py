"""`manage.py litefs_export NAME FILE`: copy a database into a plain file while the site runs."""

from collections.abc import Callable, Mapping
from pathlib import Path

from django.core.management.base import CommandError, CommandParser

import litefs_django.management.unix_only  # noqa: F401
from litefs_django.data import copying
from litefs_django.data.exporting import export, export_together, resolve_target
from litefs_django.data.output import command_errors
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.litefs.positions import Position
from litefs_django.management.base import LiteFSCommand, add_noinput_argument, confirm
from litefs_django.system.paths import exists


class Command(LiteFSCommand):
    help = "Copies a database to a plain SQLite file, on any node, while the site runs."
    # For litefs_deploy: `is_checked=False` skips the integrity check of a temporary copy. `others` maps further
    # aliases to the paths of their copies, which all get the same moment. `record` then gets the fields of `Exported`.
    stealth_options = ("is_checked", "others", "record")

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("name", metavar="NAME", help="The database's alias in DATABASES, or its file name.")
        parser.add_argument("file", type=Path, metavar="FILE", help="The copy. Only its owner may read it.")
        add_noinput_argument(parser, "Replace FILE without asking.")

    def handle(
        self,
        *,
        name: str,
        file: Path,
        interactive: bool,
        is_checked: bool = True,
        others: Mapping[str, Path] | None = None,
        record: Callable[[float | None, Mapping[str, Position]], None] | None = None,
        **options: object,
    ) -> None:
        files = {copying.find_database(alias): path for alias, path in (others or {}).items()}
        database = copying.find_database(name)
        files[database] = file
        targets = {source: _confirm_target(source, path, interactive=interactive) for source, path in files.items()}
        if others is not None:
            with command_errors("Nothing was exported."), self.progress() as progress:
                exported = export_together(targets, progress, is_checked=is_checked)
            if record is not None:
                record(*exported)
            return
        unchanged = f"{file} was not {'changed' if exists(targets[database]) else 'created'}."
        with command_errors(unchanged), self.progress() as progress:
            summary = export(database, targets[database], progress, is_checked=is_checked)
        self.log(f"{file}: {summary}")


def _confirm_target(database: DatabaseWrapper, file: Path, *, interactive: bool) -> Path:
    """Return the path for the copy. Raise CommandError if it is unusable, or if the user keeps an existing file."""
    with command_errors(f"{file} was not written."):
        target = resolve_target(database, file)
    if exists(target) and interactive and not confirm(f"{file} exists. Replace it"):
        raise CommandError(f"{file} was not changed. Choose another name, or replace it with --noinput.")
    return target
