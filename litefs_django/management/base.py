"""The base class of the litefs_* commands, and their errors and questions."""

from __future__ import annotations

import gc
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import DatabaseError

from litefs_django.data.progress import InterruptibleProgress
from litefs_django.exceptions import CommitOutcomeUnknown
from litefs_django.system.errors import LiteFSError, SettingsError
from litefs_django.system.formatting import as_sentence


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


def find_manage_py(command: str) -> Path:
    script = Path(sys.argv[0])
    path = (script if script.name == "manage.py" else Path("manage.py")).resolve()
    if not path.is_file():
        raise CommandError(f"{command} needs the project's manage.py. Run it in that file's directory.")
    return path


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
