"""The arguments that the commands for the backup share: the URL of the backup, and the name of a database."""

from pathlib import Path

from django.conf import settings
from django.core.management.base import CommandError, CommandParser

from litefs_django.checks.configuration import other_sqlite_files
from litefs_django.conf import site_conf
from litefs_django.conf.required import deployed_hint
from litefs_django.conf.validators import backup_url, database_name_problem
from litefs_django.system.extras import install_command, missing_packages


def add_url_argument(parser: CommandParser) -> None:
    parser.add_argument("--url", help='Use this backup instead of LITEFS["BACKUP"], like s3://my-bucket/mysite.')


def find_url(url: str | None) -> str:
    """Return the URL of the site's backup. Raise CommandError without one, and without the packages to read it."""
    if url is None and not hasattr(settings, "LITEFS"):
        raise CommandError(f'These settings have no LITEFS["BACKUP"]. Add --url. {deployed_hint()}'.rstrip())
    try:
        found = site_conf.read().backup if url is None else backup_url(url)
    except ValueError as error:
        raise CommandError(f"--url {url!r} {error}. Write a URL, like 's3://my-bucket/mysite'.") from error
    if missing := missing_packages("backup"):
        raise CommandError(f"{' and '.join(missing)} must be installed. Run: {install_command(missing)}")
    if found is None:
        raise CommandError('LITEFS["BACKUP"] is missing. Set it, or use --url.')
    return found


def database_names() -> dict[str, str]:
    """Return the file name of each database on LiteFS by its alias. The settings for development have plain ones."""
    plain = {}
    if not hasattr(settings, "LITEFS"):
        plain = {alias: database["NAME"] for alias, database in other_sqlite_files().items()}
    return {alias: Path(str(name)).name for alias, name in (plain | site_conf.database_files()).items()}


def find_file(name: str) -> str:
    """Return the file name of a database, which need not be in the settings. Raise CommandError."""
    file = database_names().get(name, name)
    if problem := database_name_problem(file):
        raise CommandError(f"{name!r} {problem}. Write an alias, or a file name that litefs_backups lists.")
    return file
