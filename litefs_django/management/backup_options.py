"""The arguments that litefs_backups and litefs_restore share. Both need no running node."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path

from django.core.management.base import CommandError, CommandParser
from django.utils import timezone

from litefs_django import conf
from litefs_django._litefs.config.validators import backup_url
from litefs_django._litefs.peers.peers import missing_packages


def add_url_argument(parser: CommandParser) -> None:
    parser.add_argument("--url", help='Use this backup instead of LITEFS["BACKUP"], like s3://my-bucket/mysite.')


def find_url(url: str | None) -> str:
    """Return the URL of the site's backup. Raise CommandError without one, and without the packages to read it."""
    try:
        found = conf.read().backup if url is None else backup_url(url)
    except ValueError as error:
        raise CommandError(f"--url {url!r} {error}. Write a URL, like 's3://my-bucket/mysite'.") from error
    if missing := missing_packages("backup"):
        raise CommandError(f'{" and ".join(missing)} must be installed. Run: pip install "litefs-django[backup]"')
    if found is None:
        raise CommandError('LITEFS["BACKUP"] is missing. Set it, or use --url.')
    return found


def database_names() -> dict[str, str]:
    """Return the file name of each database on LiteFS by its alias."""
    return {alias: Path(str(name)).name for alias, name in conf.database_files().items()}


def find_file(name: str, url: str | None) -> str:
    """Return the file name of a database. With --url, it need not be in the settings. Raise CommandError."""
    names = database_names()
    if name not in names and name not in names.values() and url is None:
        known = ", ".join(f"{alias} ({file})" for alias, file in names.items())
        raise CommandError(f"{name!r} is not a database on LiteFS. Choose from: {known or 'none'}.")
    return names.get(name, name)


def format_moment(seconds: float) -> str:
    """Return a Unix time in the project's time zone."""
    return f"{datetime.fromtimestamp(seconds, timezone.get_default_timezone()):%Y-%m-%d %H:%M:%S %Z}"
