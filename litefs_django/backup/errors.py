"""Errors of the backup."""

from litefs_django.system.errors import LiteFSError

IS_MOUNTED = "Is the disk mounted?"


class BackupError(LiteFSError):
    """The storage cannot be reached, refuses access, or contains something unexpected."""


class DamagedBackup(BackupError):
    """A file in the backup is incomplete, or contains something else. `path` is None if the file is unknown."""

    def __init__(self, message: str, path: str | None = None) -> None:
        super().__init__(message)
        self.path = path


class MissingFile(DamagedBackup):
    """A file of the backup does not exist."""


class LateFile(DamagedBackup):
    """A file of a former owner that has arrived after the next owner took over. It is not part of the history."""


class UnfinishedUpload(BackupError):
    """An upload has failed, and its parts may remain in the bucket."""


class NotInBackup(BackupError):
    """The backup cannot prove this moment. `before` and `after` are the nearest Unix times that it can, if any."""

    def __init__(self, message: str, before: float | None = None, after: float | None = None) -> None:
        super().__init__(message)
        self.before = before
        self.after = after


class Conflict(BackupError):
    """This node no longer writes the backup, or its transactions no longer continue it. Take over again."""


class Refused(BackupError):
    """This node must not continue the backup until an admin decides."""


class Waiting(BackupError):
    """This node has to wait before it takes over."""
