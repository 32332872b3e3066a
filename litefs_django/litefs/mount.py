"""Read this node's role, primary, lag and positions from LiteFS's special files.

Every call reads from LiteFS, which responds within microseconds, but blocks while its process is stopped.
Source: LiteFS v0.5.14, fuse/primary_node.go, lag_node.go, pos_node.go and database_node.go.
"""

import os
import stat
from pathlib import Path

from litefs_django.ipc.node_file import ACCESS_HINT, NodeFile, is_litefs_up
from litefs_django.litefs.positions import Position
from litefs_django.system.errors import DEVELOPMENT_HINT, MountError
from litefs_django.system.mount_table import litefs_devices

_MAX_SIZE = 4096  # bytes; each special file is smaller
_UNKNOWN_LAG = 2**31 - 1  # the content of .lag before the primary's first message

# The primary's name if a static lease has no `hostname`. It is not a valid node name.
UNNAMED = "(unnamed)"

# With such an option, a systemd unit has mounts that other processes do not see (systemd.exec(5)).
NAMESPACE_HINT = (
    "litefs_run is running, but this process does not see its mount. If the systemd unit contains PrivateTmp=, "
    "ProtectSystem= or PrivateMounts=, run the command with the script mysite-manage (see 'Set up nodes by hand' in "
    "the documentation). Otherwise, check MOUNT_PATH."
)

# Mode bits that LiteFS sets on the primary.
WRITABLE = stat.S_IWUSR | stat.S_IWGRP | stat.S_IWOTH


class LiteFSMount:
    """A directory on which LiteFS may be mounted. Only `missing_hint` uses `run_path`."""

    access_hint = ACCESS_HINT

    def __init__(self, mount_path: Path, run_path: Path | None = None) -> None:
        self.mount_path = mount_path
        self._run_path = run_path

    def missing_hint(self) -> str:
        """Return the fix if LiteFS is not mounted for this process."""
        generation = NodeFile(self._run_path).generation() if self._run_path else None
        if is_litefs_up(generation):
            return NAMESPACE_HINT
        hint = "start it with 'manage.py litefs_run'."
        return f"{hint} {DEVELOPMENT_HINT}" if generation is None else hint

    def device(self) -> int | None:
        """Return the st_dev of the LiteFS mount, or None if LiteFS is not mounted there (by the kernel's list)."""
        try:
            device = os.stat(self.mount_path).st_dev
        except OSError:
            return None
        return device if device in litefs_devices() else None

    def check_access(self) -> None:
        """Raise MountError if this user has no access. Even root has none to the mount of another user."""
        try:
            os.stat(self.mount_path)
        except PermissionError as error:
            raise self._unreadable(error) from error
        except OSError:
            pass  # not mounted, or LiteFS has crashed

    def has_file(self, name: str) -> bool:
        """Return False only if LiteFS has no such file. Raise MountError if it is not mounted, or has crashed."""
        try:
            # The descriptor stays on one mount, even if LiteFS restarts between the calls.
            directory = os.open(self.mount_path, os.O_PATH | os.O_CLOEXEC)
        except FileNotFoundError:
            raise self._not_mounted() from None
        except OSError as error:
            raise self._unreadable(error) from error
        try:
            if os.fstat(directory).st_dev not in litefs_devices():
                raise self._not_mounted()
            os.stat(name, dir_fd=directory)
        except FileNotFoundError:
            return False
        except OSError as error:
            raise self._unreadable(error) from error
        finally:
            os.close(directory)
        return True

    def database_names(self) -> set[str]:
        """Return the file name of each database. Raise MountError if LiteFS is not mounted, or has crashed."""
        try:
            # The directory below the mount is empty, so the list must come from the descriptor that was checked.
            directory = os.open(self.mount_path, os.O_RDONLY | os.O_CLOEXEC)
            try:
                if os.fstat(directory).st_dev not in litefs_devices():
                    raise self._not_mounted()
                files = set(os.listdir(directory))
            finally:
                os.close(directory)
        except FileNotFoundError:
            raise self._not_mounted() from None
        except OSError as error:
            raise self._unreadable(error) from error
        return {name for name in files if f"{name}-pos" in files and self.has_file(name)}

    def is_primary(self, database: str) -> bool:
        """Return True if this node may write to the database now. Raise MountError if LiteFS does not respond.

        LiteFS reports mode 0666 on the primary and 0444 on replicas. Before the database exists, a node is the
        primary if `.primary` is missing and the lag is 0.
        """
        try:
            return bool(os.stat(self.mount_path / database).st_mode & WRITABLE)
        except FileNotFoundError:
            return self.primary_name() is None and self.lag() == 0.0
        except OSError as error:
            raise self._unreadable(error) from error

    def primary_name(self) -> str | None:
        """Return the name of the node that this replica follows. None on the primary, and without a primary.

        LiteFS writes the name before it connects, so that node may be down.
        """
        try:
            return self._read(".primary").strip() or UNNAMED
        except FileNotFoundError:
            return None

    def lag(self) -> float | None:
        """Return the seconds since the primary's last message. 0.0 on the primary, None if there never was one.

        This compares the clocks of two machines.
        """
        try:
            milliseconds = int(self._read(".lag"))
        except FileNotFoundError:
            raise self._not_mounted() from None
        return None if milliseconds == _UNKNOWN_LAG else milliseconds / 1000

    def position(self, database: str) -> Position | None:
        """Return the database's position, or None if this node does not have it."""
        try:
            return Position.parse(self._read(f"{database}-pos"))
        except FileNotFoundError:
            return None

    def _read(self, name: str) -> str:
        # Path.read_text() makes more calls to LiteFS and takes twice as long (0.6 ms).
        try:
            descriptor = os.open(self.mount_path / name, os.O_RDONLY | os.O_CLOEXEC)
            try:
                return os.read(descriptor, _MAX_SIZE).decode()
            finally:
                os.close(descriptor)
        except FileNotFoundError:
            raise
        except OSError as error:
            raise self._unreadable(error) from error

    def _not_mounted(self) -> MountError:
        return MountError(f"LiteFS is not mounted at {self.mount_path}: {self.missing_hint()}")

    def _unreadable(self, error: OSError) -> MountError:
        if isinstance(error, PermissionError):
            return MountError(f"User {os.geteuid()} has no access to {self.mount_path}. {self.access_hint}")
        return MountError(f"LiteFS does not respond on {self.mount_path}: {error.strerror}.")
