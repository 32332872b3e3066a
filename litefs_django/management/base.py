"""Settings for the commands that need LiteFS, and messages when LITEFS["ENABLED"] is False."""

from __future__ import annotations

from django.conf import settings
from django.core.management.base import CommandError

from litefs_django import conf
from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django._litefs.errors import SettingsError

HINT = 'On a server, ENABLED must be True, also for commands in a shell. If it is "not DEBUG", set DEBUG = False.'


def disabled_message() -> str:
    """Return a message that names the plain file of each database."""
    if conf.is_enabled_in_settings():
        return 'LiteFS is disabled in tests, unless DATABASES has a TEST["NAME"].'
    files = [
        f"{alias}: {conf.plain_file_path(database['NAME'])}"
        for alias, database in settings.DATABASES.items()
        if conf.uses_litefs(database) and not conf.is_in_memory(database)
    ]
    where = f"The databases are only on this machine ({', '.join(files) or 'none'})."
    return f'LiteFS is disabled, because LITEFS["ENABLED"] is False. {where}'


def require_settings() -> LiteFSSettings:
    """Return the validated settings. Raise CommandError if they are invalid, or if LiteFS is disabled."""
    if not conf.is_enabled():
        raise CommandError(f"{disabled_message()} {HINT}")
    try:
        return conf.read()
    except SettingsError as error:
        raise CommandError(str(error)) from error
