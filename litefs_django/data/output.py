"""The output and the errors of work that a command has started."""

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from django.core.management.base import CommandError, OutputWrapper
from django.db import DatabaseError

from litefs_django.data.progress import InterruptibleProgress
from litefs_django.exceptions import CommitOutcomeUnknown
from litefs_django.system.errors import LiteFSError
from litefs_django.system.formatting import as_sentence


@dataclass(frozen=True, slots=True)
class Output:
    """The streams and the verbosity of a command."""

    stdout: OutputWrapper
    stderr: OutputWrapper
    verbosity: int

    def log(self, line: str) -> None:
        """Write a line at once, also into a pipe, unless the verbosity is 0."""
        if self.verbosity > 0:
            self.stdout.write(line)
            self.stdout.flush()

    def warn(self, line: str) -> None:
        """Write a line to stderr, at any verbosity."""
        self.stderr.write(line)

    def progress(self) -> InterruptibleProgress:
        return InterruptibleProgress(self.stdout, self.verbosity)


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
