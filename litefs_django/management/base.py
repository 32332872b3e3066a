"""The base class of the litefs_* commands, and their settings, errors and questions."""

from __future__ import annotations

import gc
import shlex
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import DatabaseError

from litefs_django import conf
from litefs_django._litefs.config.own_litefs import SETUP_HINT, is_own_litefs
from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django._litefs.errors import OTHER_SUPERVISOR, LiteFSError, SettingsError
from litefs_django._litefs.system.node_file import NodeFile
from litefs_django.db.command_output import as_sentence
from litefs_django.exceptions import CommitOutcomeUnknown
from litefs_django.management.progress import InterruptibleProgress

_ENABLE = 'On a server, ENABLED must be True, also for commands in a shell. If it is "not DEBUG", set DEBUG = False.'
_BEGIN = (
    'To try the site on three nodes on this computer, run "manage.py litefs_local", and beside it "manage.py '
    'litefs_local status". To put it on machines, run "manage.py litefs_deploy".'
)


class LiteFSCommand(BaseCommand):
    """A command that ends with CommandError after a LiteFSError, or if LITEFS is invalid.

    System checks do not run: a check may open a database while LiteFS is down, and a failing check must not prevent a
    backup.
    """

    requires_system_checks = []

    def run_from_argv(self, argv: list[str]) -> None:
        gc.freeze()  # searching the loaded site for garbage, also at the exit, would slow a short command down
        super().run_from_argv(argv)

    def execute(self, *args: Any, **options: Any) -> str | None:
        self.verbosity: int = options["verbosity"]
        try:
            return super().execute(*args, **options)
        except LiteFSError as error:
            raise CommandError(str(error)) from error
        except ImproperlyConfigured as error:
            if not isinstance(error.__cause__, SettingsError):
                raise
            raise CommandError(str(error)) from error

    def log(self, line: str) -> None:
        """Write a line at once, also into a pipe, unless the verbosity is 0."""
        if self.verbosity > 0:
            self.stdout.write(line)
            self.stdout.flush()

    def progress(self) -> InterruptibleProgress:
        return InterruptibleProgress(self.stdout, self.verbosity)


def disabled_message() -> str:
    """Return why LiteFS is disabled, and which plain files the site uses instead."""
    if not hasattr(settings, "LITEFS"):
        return "LiteFS is disabled, because these settings have no LITEFS."
    if conf.is_enabled_in_settings():
        return 'LiteFS is disabled in tests, unless DATABASES has a TEST["NAME"].'
    files = [f"{alias}: {conf.plain_file_path(name)}" for alias, name in conf.database_files().items()]
    where = f"The databases are only on this machine ({', '.join(files) or 'none'})."
    return f'LiteFS is disabled, because LITEFS["ENABLED"] is False. {where}'


def deployed_hint() -> str:
    """Return how to run this command on the machines; "" unless this is the computer of a deployed site's owner."""
    if hasattr(settings, "LITEFS") or not any(Path(sys.argv[0]).absolute().parent.glob("litefs_settings*.py")):
        return ""
    return f"For the deployed site, run: manage.py litefs_deploy manage {shlex.join(sys.argv[1:])}"


def disabled_hint() -> str:
    """Return the hint for a command that needs LiteFS, if LiteFS is disabled."""
    if conf.unguarded_files():
        return SETUP_HINT
    if hasattr(settings, "LITEFS"):
        return _ENABLE
    return deployed_hint() or _BEGIN


def find_manage_py(command: str) -> Path:
    script = Path(sys.argv[0])
    path = (script if script.name == "manage.py" else Path("manage.py")).resolve()
    if not path.is_file():
        raise CommandError(f"{command} needs the project's manage.py. Run it in that file's directory.")
    return path


def require_settings() -> LiteFSSettings:
    """Return the validated settings. Raise SettingsError if they are invalid, CommandError if LiteFS is disabled."""
    if not conf.is_enabled():
        raise CommandError(f"{disabled_message()} {disabled_hint()}")
    configured = conf.read()
    if NodeFile(configured.run_path).has_other_format:
        raise CommandError(OTHER_SUPERVISOR)
    return configured


def require_supervised_settings() -> LiteFSSettings:
    """Return `require_settings()`. Raise CommandError on a site's own LiteFS."""
    configured = require_settings()
    if is_own_litefs(configured):
        raise CommandError("This command does not work with a LiteFS that you start yourself.")
    return configured


@contextmanager
def command_errors(unchanged: str) -> Iterator[None]:
    """Turn errors into CommandError. Their messages end with `unchanged`, a sentence about what was not changed."""
    try:
        yield
    except KeyboardInterrupt:
        raise CommandError(f"Interrupted. {unchanged}", returncode=130) from None
    except CommitOutcomeUnknown as error:
        raise CommandError(str(error)) from error  # `unchanged` may be false
    except (OSError, LiteFSError, DatabaseError, sqlite3.Error) as error:
        raise CommandError(f"{as_sentence(error)} {unchanged}") from error


def add_noinput_argument(parser: CommandParser, help: str) -> None:
    parser.add_argument("--noinput", "--no-input", action="store_false", dest="interactive", help=help)


def confirm(question: str) -> bool:
    """Ask a yes-or-no question. Return False if there is no input."""
    try:
        return input(f"{question}? [y/N] ").strip().lower() in ("y", "yes")
    except EOFError:
        return False
