"""Arguments, times and errors of litefs_backups and litefs_restore, which need no running node."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from pathlib import Path

from django.conf import settings
from django.core.management.base import CommandError, CommandParser
from django.utils import dateparse, timezone

from litefs_django import conf
from litefs_django._litefs.config.validators import backup_url
from litefs_django._litefs.errors import SettingsError
from litefs_django._litefs.peers.peers import missing_packages


def add_url_argument(parser: CommandParser) -> None:
    parser.add_argument("--url", help='Use this backup instead of LITEFS["BACKUP"], like s3://my-bucket/mysite.')


def find_url(url: str | None) -> str:
    """Return the URL of the site's backup. Raise CommandError without one, and without the packages to read it."""
    try:
        found = conf.read().backup if url is None else backup_url(url)
    except SettingsError as error:
        raise CommandError(str(error)) from error
    except ValueError as error:
        raise CommandError(f"--url {url!r} {error}. Write a URL, like 's3://my-bucket/mysite'.") from error
    if missing := missing_packages("backup"):
        raise CommandError(f'{" and ".join(missing)} must be installed. Run: pip install "litefs-django[backup]"')
    if found is None:
        raise CommandError('LITEFS["BACKUP"] is missing. Set it, or use --url.')
    return found


def database_names() -> dict[str, str]:
    """Return the file name of each database on LiteFS by its alias."""
    databases = settings.DATABASES.items()
    return {
        alias: Path(str(database["NAME"])).name
        for alias, database in databases
        if conf.uses_litefs(database) and not conf.is_in_memory(database)
    }


def find_file(name: str, url: str | None) -> str:
    """Return the file name of a database. With --url, it need not be in the settings. Raise CommandError."""
    names = database_names()
    if name not in names and name not in names.values() and url is None:
        known = ", ".join(f"{alias} ({file})" for alias, file in names.items())
        raise CommandError(f"{name!r} is not a database on LiteFS. Choose from: {known or 'none'}.")
    return names.get(name, name)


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


@contextmanager
def offering_another_moment() -> Iterator[None]:
    """Add a moment that can be restored to the error if this one is not in the backup."""
    # This module needs packages that only sites with a backup have.
    from litefs_django._litefs.backup.restore import NotInBackup

    try:
        yield
    except NotInBackup as error:
        if error.nearest is None:
            raise
        nearest = datetime.fromtimestamp(error.nearest, timezone.get_default_timezone())
        raise NotInBackup(f"{error} Restore --at '{nearest.isoformat(' ', 'milliseconds')}' instead.") from error


def format_moment(seconds: float) -> str:
    """Return a Unix time in the project's time zone."""
    return f"{datetime.fromtimestamp(seconds, timezone.get_default_timezone()):%Y-%m-%d %H:%M:%S %Z}"
