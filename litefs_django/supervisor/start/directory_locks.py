"""Creates a node's directories, and makes sure that no second supervisor uses them."""

import errno
import fcntl
import os
import re
import subprocess
import sys
import time
from pathlib import Path

from litefs_django.conf.directories import (
    is_empty_volume,
    is_open_volume,
    names_with_content,
    owner_problem,
    real_shared_path,
)
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.ipc import shared_mounts
from litefs_django.system.errors import SupervisorError
from litefs_django.system.mount_table import is_mounted, unmount_command
from litefs_django.system.threads import run_in_thread

_EXIT_TIMEOUT = 2.0  # seconds for a LiteFS that was just killed to exit
_ANSWER_TIMEOUT = 0.5  # seconds after which a silent mount counts as served
_SHARED_TIMEOUT = 1.0  # the same for a shared directory

# For each setting: a file that exists only in directories that litefs_run uses, and the files that may exist before it.
# They come from LiteFS v0.5.14 (store.go), litefs_import, the lease process, alerts, launch.py, file locks, mkfs,
# litefs_worker, and the shared directories.
_FILES = {
    "DATA_PATH": (
        "dbs",
        re.compile(
            r"\.?alerts\.json.*|bin|brought-\w+|clusterid|damaged|interrupted|replaced|raft|tmp|unreplicated"
            r"|\.?awaited.*|originals|lost\+found"
        ),
    ),
    "RUN_PATH": (
        "node.json",
        re.compile(
            r"\..+|.+_lock|.+\.writes|backup\.json|backup_status|bin|control|forwarded|lease(\.json)?|metrics|node"
            r"|(alerts-config|health-settings|lease-options)\.json|(litefs|replica)\.yml|overload|readers|received"
            r"|cluster_token|outcomes|secret-keys\.json|signals|tmp|unfinished_requests|worker-[0-9a-f]+|lost\+found"
        ),
    ),
}


def lock_directory(setting: str, path: Path, *, is_open_to_group: bool = False) -> int:
    """Create a directory if necessary, and lock it. Return the descriptor that holds the lock.

    The directory becomes inaccessible to other users, who could otherwise lock it themselves. `is_open_to_group` gives
    this process's group access. Raise SupervisorError if another supervisor has locked the directory, or if it is
    unusable.
    """
    where = f'LITEFS["{setting}"]: {str(path)!r}'
    try:
        _create(path)
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            if not os.access(path, os.W_OK | os.X_OK):
                raise SupervisorError(f"{where} is not writable. Set a directory that this user can write to.")
            if is_open_volume(path):
                _close_volume(path, descriptor)
            if problem := owner_problem(path):
                raise SupervisorError(f"{where} {problem}.")
            found = names_with_content(path) if setting == "MOUNT_PATH" else os.listdir(descriptor)
            _check_content(setting, where, found)
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if is_open_to_group:
                os.fchown(descriptor, -1, os.getegid())
            os.fchmod(descriptor, 0o750 if is_open_to_group else 0o700)
        except BaseException:
            os.close(descriptor)
            raise
    except BlockingIOError:
        raise SupervisorError(
            f"{where} is in use by another litefs_run. Stop it first, also if it runs in a container that this one "
            "replaces. A second node on this machine needs its own MOUNT_PATH and DATA_PATH, and its own RUN_PATH if "
            "you set that."
        ) from None
    except OSError as error:
        raise SupervisorError(
            f"{where} cannot be used ({error}). Set a directory that this user can write to."
        ) from error
    return descriptor


def _close_volume(path: Path, descriptor: int) -> None:
    mode = os.fstat(descriptor).st_mode
    os.fchmod(descriptor, 0o700)
    if not is_empty_volume(path):  # another user created a file before the chmod
        os.fchmod(descriptor, mode)


def _check_content(setting: str, where: str, found: list[str]) -> None:
    """Raise SupervisorError for a mistyped path, such as /run, which would become inaccessible to other users."""
    if setting == "MOUNT_PATH":
        if found:
            raise SupervisorError(
                f"{where} is not empty ({', '.join(sorted(found)[:5])}). Move these files away, or set another path. "
                'To import a database, run "manage.py litefs_import".'
            )
        return
    marker, known = _FILES[setting]
    if marker in found:
        return
    others = sorted(name for name in found if not known.fullmatch(name))
    if others:
        raise SupervisorError(
            f"{where} contains other files ({', '.join(others[:5])}). Set a directory that only LiteFS uses."
        )


def lock_mount_path(path: Path) -> int:
    """Unmount a dead LiteFS, then lock MOUNT_PATH like `lock_directory`. The directory must be empty."""
    where = f'LITEFS["MOUNT_PATH"]: {str(path)!r}'
    deadline = time.monotonic() + _EXIT_TIMEOUT
    while is_mounted(path):
        if _is_served(path):
            if time.monotonic() > deadline:
                raise SupervisorError(f"{where} is in use by a LiteFS outside of this litefs_run. Stop it first.")
            time.sleep(0.05)
        else:
            _unmount(where, path)
    if path.is_symlink():
        raise SupervisorError(f"{where} is a symbolic link. Set the path of the directory itself.")
    return lock_directory("MOUNT_PATH", path)


def _create(path: Path) -> None:
    # Applications that run as another user need access to the parents, whatever the umask is.
    umask = os.umask(0o022)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.mkdir(0o700, exist_ok=True)
    finally:
        os.umask(umask)


def _is_served(path: Path) -> bool:
    """Return False if the LiteFS of this mount is dead: then the kernel answers with ENOTCONN at once."""
    try:
        # Not `path` itself, whose attributes the kernel caches.
        run_in_thread(lambda: os.stat(path / ".lag")).result(_ANSWER_TIMEOUT)
    except OSError as error:  # including TimeoutError
        return error.errno != errno.ENOTCONN
    return True


def _unmount(where: str, path: Path) -> None:
    result = subprocess.run(
        unmount_command(path),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode and is_mounted(path):
        raise SupervisorError(f"{where}: cannot unmount a dead LiteFS: {result.stderr.strip()}.")


def _is_shared_directory_served(path: Path) -> bool:
    """Return True if a shared directory is mounted here, and its process is alive, even if it is slow."""
    if not shared_mounts.is_mounted(path):
        return False
    try:
        run_in_thread(lambda: os.statvfs(path)).result(_SHARED_TIMEOUT)
    except OSError as error:  # including TimeoutError
        # ECONNABORTED: the process has ended during this call.
        return error.errno not in (errno.ENOTCONN, errno.ECONNABORTED)
    return True


def prepare_shared_directories(settings: LiteFSSettings) -> dict[str, Path]:
    """Create the mount points of the shared directories, and return their real paths by name.

    Call this when DATA_PATH is locked. Raise SupervisorError.
    """
    paths = {}
    for name, given in settings.shared_directories:
        where = f'LITEFS["SHARED_DIRECTORIES"]["{name}"]: {str(given)!r}'
        path = real_shared_path(given)
        if any(needed.is_relative_to(path) for needed in (Path.cwd(), Path(sys.prefix).resolve())):
            raise SupervisorError(f"{where} contains the site's code. Use a directory without code.")
        if _is_shared_directory_served(path):
            raise SupervisorError(f"{where} is in use by another litefs_run. Give each node its own directory.")
        try:
            shared_mounts.release(path)  # after a crash
            path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise SupervisorError(f"{where} cannot be used ({error}). Let this user write to it.") from error
        if not os.access(path, os.R_OK | os.W_OK | os.X_OK):
            raise SupervisorError(f"{where} is not writable. Let this user write to it.")
        paths[name] = path
    return paths
