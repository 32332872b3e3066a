"""The base class of the litefs_* commands, and their questions."""

import gc
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError, CommandParser

from litefs_django.data.output import Output
from litefs_django.data.progress import InterruptibleProgress
from litefs_django.db import current_request
from litefs_django.system.errors import LiteFSError, SettingsError


class LiteFSCommand(BaseCommand):
    """A command that ends with CommandError after a LiteFSError, or if LITEFS is invalid.

    System checks do not run: a check may open a database while LiteFS is down, and a failing check must not prevent a
    backup.

    Its reads do not wait for the standby, because it may have to start or repair a cluster that has none.
    """

    requires_system_checks = []
    # True if the command runs the site's own work, which must read only saved data.
    runs_job = False

    def run_from_argv(self, argv: list[str]) -> None:
        gc.freeze()  # searching the loaded site for garbage, also at the exit, would slow a short command down
        super().run_from_argv(argv)

    def execute(self, *args: Any, **options: Any) -> str | None:
        self.verbosity: int = options["verbosity"]
        try:
            with nullcontext() if self.runs_job else current_request.reading_unconfirmed():
                return super().execute(*args, **options)
        except LiteFSError as error:
            raise CommandError(str(error)) from error
        except ImproperlyConfigured as error:
            if not isinstance(error.__cause__, SettingsError):
                raise
            raise CommandError(str(error)) from error

    @property
    def output(self) -> Output:
        return Output(self.stdout, self.stderr, self.verbosity)

    def log(self, line: str) -> None:
        self.output.log(line)

    def progress(self) -> InterruptibleProgress:
        return self.output.progress()


def find_manage_py(command: str) -> Path:
    script = Path(sys.argv[0])
    path = (script if script.name == "manage.py" else Path("manage.py")).resolve()
    if not path.is_file():
        raise CommandError(f"{command} needs the project's manage.py. Run it in that file's directory.")
    return path


def add_noinput_argument(parser: CommandParser, help: str) -> None:
    parser.add_argument("--noinput", "--no-input", action="store_false", dest="interactive", help=help)


def confirm(question: str) -> bool:
    """Ask a yes-or-no question. Return False if there is no input."""
    try:
        return input(f"{question}? [y/N] ").strip().lower() in ("y", "yes")
    except EOFError:
        return False
