from __future__ import annotations

from datetime import datetime, timedelta
from functools import partial
from pathlib import Path

from django.core.management.base import CommandError, CommandParser
from django.utils import dateparse, timezone

from litefs_django._litefs.system.atomic_file import AtomicFile
from litefs_django._litefs.system.paths import exists
from litefs_django.management.backup_options import add_url_argument, find_file, find_url, format_moment
from litefs_django.management.base import LiteFSCommand, command_errors, format_size


class Command(LiteFSCommand):
    help = "Restores a database from its backup into a new SQLite file, as it was at any moment."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("name", metavar="NAME", help="The database's alias in DATABASES, or its file name.")
        parser.add_argument(
            "--at", metavar="TIME", help="In the project's time zone, like '2026-12-24 17:59:30'. Default: the newest."
        )
        parser.add_argument("--output", type=Path, metavar="FILE", required=True, help="A new file.")
        add_url_argument(parser)

    def handle(self, *, name: str, at: str | None, output: Path, url: str | None, **options: object) -> None:
        moment = parse_moment(at).timestamp() if at is not None else None
        base = find_url(url)
        # These need packages that only sites with a backup have.
        from litefs_django._litefs.backup.restore import NotInBackup, restore_at
        from litefs_django._litefs.backup.store import BackupStore, database_url

        if exists(output) or output.is_symlink():
            raise CommandError(f"{output} exists. Choose another name.")
        file = find_file(name, url)
        with command_errors(f"{output} was not created."), self.progress() as progress:
            store = BackupStore(database_url(base, file), mkdir=False)
            with AtomicFile(output.absolute()) as part:
                try:
                    chosen = restore_at(store, moment, part.path, partial(progress.step, "Restoring"))
                except NotInBackup as error:
                    raise NotInBackup(f"{error}{_offer(error.nearest)}") from error
                size = format_size(part.path.stat().st_size)
                part.put(part.target)
        self.log(
            f"{output}: {file} as it was after its last transaction at {format_moment(chosen.end.time / 1000)}"
            f"{', the newest in the backup' if chosen.is_newest else ''}; {size}. Its checksum is correct.\n"
            f"To put it into the running cluster: manage.py litefs_import {name} {output}"
        )


def _offer(nearest: float | None) -> str:
    """Return the end of the error if the moment is not in the backup: another one that can be restored."""
    if nearest is None:
        return ""
    moment = datetime.fromtimestamp(nearest, timezone.get_default_timezone())
    return f" Restore --at '{moment.isoformat(' ', 'milliseconds')}' instead."


def parse_moment(text: str) -> datetime:
    """Return the time that a user has typed, in the project's time zone. A whole second is meant until its end.

    Raise CommandError.
    """
    moment = _parse(text.strip())
    if moment is None:
        raise CommandError(f"--at {text!r} is not a time. Write it like '2026-12-24 17:59:30' or, for today, '17:59'.")
    if timezone.is_naive(moment):
        moment = _make_aware(moment, text)
    if moment > timezone.now():
        raise CommandError(f"--at {text!r} is in the future: it is {timezone.localtime():%Y-%m-%d %H:%M:%S %Z} now.")
    return moment if moment.microsecond else moment.replace(microsecond=999_999)


def _parse(text: str) -> datetime | None:
    try:
        if time := dateparse.parse_time(text):
            return datetime.combine(timezone.localdate(), time)
        return dateparse.parse_datetime(text) if ":" in text else None
    except ValueError:
        return None


def _make_aware(moment: datetime, text: str) -> datetime:
    zone = timezone.get_default_timezone()
    first, second = (moment.replace(tzinfo=zone, fold=fold) for fold in (0, 1))
    if first.utcoffset() == second.utcoffset():
        return first
    if (first.utcoffset() or timedelta()) < (second.utcoffset() or timedelta()):
        raise CommandError(f"--at {text!r} does not exist in {zone}: the clocks were set forward.")
    choices = " or ".join(f"'{each.isoformat(' ')}'" for each in (first, second))
    raise CommandError(f"--at {text!r} happened twice in {zone}, when the clocks were set back. Write {choices}.")
