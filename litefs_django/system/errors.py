"""Exceptions of the parts that run without Django. Sites see those of `litefs_django.exceptions`."""

from collections.abc import Sequence
from dataclasses import dataclass

DEVELOPMENT_HINT = 'On a development computer, LITEFS["ENABLED"] must be False.'
UPGRADE_HINT = "Stop all nodes, upgrade each, and start them."
OTHER_SUPERVISOR = f"The running litefs_run cannot work with the installed version of litefs_django. {UPGRADE_HINT}"


class LiteFSError(Exception):
    """Base class of all exceptions in this module."""


@dataclass(frozen=True, slots=True)
class SettingProblem:
    """One mistake in the settings.

    `code` is the id of its system check without the app label ("E004"), `setting` the key as users write it
    (`LITEFS["MOUNT_PATH"]`), `message` the invalid value and the reason, `hint` the fix.
    """

    code: str
    setting: str
    message: str
    hint: str

    def __str__(self) -> str:
        return f"{self.setting}: {self.message} {self.hint}".rstrip()


class SettingsError(LiteFSError):
    """LITEFS or DATABASES is invalid. `problems` contains every mistake."""

    def __init__(self, problems: Sequence[SettingProblem]) -> None:
        self.problems = tuple(problems)
        super().__init__("\n".join(str(problem) for problem in self.problems))


class BinaryError(LiteFSError):
    """There is no valid litefs binary, or building it failed."""


class LiteFSApiError(LiteFSError):
    """A request to LiteFS's HTTP API failed. `status` is the HTTP status, or None without a response."""

    def __init__(self, message: str, status: int | None = None) -> None:
        super().__init__(message)
        self.status = status


class LeaseError(LiteFSError):
    """The lease process must exit. A restart may help."""


class MountError(LiteFSError):
    """LiteFS is not mounted, or does not respond."""


class SupervisorError(LiteFSError):
    """The supervisor cannot start, must exit, or rejects a command."""


class ProcessFailed(SupervisorError):
    """The supervisor must exit because of a child process. The last lines of `process` have the reason."""

    def __init__(self, summary: str, process: str) -> None:
        super().__init__(f'{summary} See the lines "{process} | ..." above.')
        self.summary = summary
        self.process = process
