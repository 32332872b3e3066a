"""The settings for a command that needs LiteFS, or an error that says why LiteFS is disabled."""

import shlex
import sys
from pathlib import Path

from django.conf import settings
from django.core.management.base import CommandError

from litefs_django.conf import site_conf
from litefs_django.conf.own_litefs import SETUP_HINT, is_own_litefs
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.ipc.node_file import NodeFile
from litefs_django.system.errors import OTHER_SUPERVISOR

_ENABLE = 'On a server, ENABLED must be True, also for commands in a shell. If it is "not DEBUG", set DEBUG = False.'
_BEGIN = (
    'To try the site on three nodes on this computer, run "manage.py litefs_local", and beside it "manage.py '
    'litefs_local status". To put it on machines, run "manage.py litefs_deploy".'
)


def disabled_message() -> str:
    """Return why LiteFS is disabled, and which plain files the site uses instead."""
    if not hasattr(settings, "LITEFS"):
        return "LiteFS is disabled, because these settings have no LITEFS."
    if site_conf.is_enabled_in_settings():
        return 'LiteFS is disabled in tests, unless DATABASES has a TEST["NAME"].'
    files = [f"{alias}: {site_conf.plain_file_path(name)}" for alias, name in site_conf.database_files().items()]
    where = f"The databases are only on this machine ({', '.join(files) or 'none'})."
    return f'LiteFS is disabled, because LITEFS["ENABLED"] is False. {where}'


def deployed_hint() -> str:
    """Return how to run this command on the machines; "" unless this is the computer of a deployed site's owner."""
    if hasattr(settings, "LITEFS") or not any(Path(sys.argv[0]).absolute().parent.glob("litefs_settings*.py")):
        return ""
    return f"For the deployed site, run: manage.py litefs_deploy manage {shlex.join(sys.argv[1:])}"


def disabled_hint() -> str:
    """Return the hint for a command that needs LiteFS, if LiteFS is disabled."""
    if site_conf.unguarded_files():
        return SETUP_HINT
    if hasattr(settings, "LITEFS"):
        return _ENABLE
    return deployed_hint() or _BEGIN


def require_settings() -> LiteFSSettings:
    """Return the validated settings. Raise SettingsError if they are invalid, CommandError if LiteFS is disabled."""
    if not site_conf.is_enabled():
        raise CommandError(f"{disabled_message()} {disabled_hint()}")
    configured = site_conf.read()
    if NodeFile(configured.run_path).has_other_format:
        raise CommandError(OTHER_SUPERVISOR)
    return configured


def require_supervised_settings() -> LiteFSSettings:
    """Return `require_settings()`. Raise CommandError on a site's own LiteFS."""
    configured = require_settings()
    if is_own_litefs(configured):
        raise CommandError("This command does not work with a LiteFS that you start yourself.")
    return configured
