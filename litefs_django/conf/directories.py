"""Check directories from the settings without changing anything."""

import errno
import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from litefs_django.system.mount_table import file_system_at, top_mount
from litefs_django.system.paths import exists

# Linux's limit on symbolic links in one path (path_resolution(7)).
_MAX_LINKS = 40
# Bytes. LiteFS writes each transaction twice.
_FULL_BELOW = 1 << 20
# Both SQLite (os_unix.c) and Python's tempfile look for these, after TMPDIR.
_TEMPORARY = ("/var/tmp", "/usr/tmp", "/tmp", ".")
# The types in the mount table. Any other counts as a local disk, because a needless copy loses no file.
_NETWORK_FILE_SYSTEMS = {
    *("afs", "autofs", "beegfs", "ceph", "cifs", "gfs2", "gpfs", "lustre", "nfs", "nfs4", "ocfs2", "smb3"),
    *("fuse.ceph-fuse", "fuse.gcsfuse", "fuse.glusterfs", "fuse.juicefs", "fuse.rclone", "fuse.s3fs", "fuse.sshfs"),
}


def names_with_content(directory: Path) -> list[str]:
    """Return the entries of a directory that a mount must not hide. Raise OSError.

    Empty files do not count. SQLite creates one if a site's code opens NAME while LiteFS is not mounted.
    """
    with os.scandir(directory) as entries:
        return sorted(entry.name for entry in entries if not _is_empty_file(entry))


def _is_empty_file(entry: os.DirEntry[str]) -> bool:
    return entry.is_file(follow_symlinks=False) and entry.stat().st_size == 0


def directory_problem(path: Path, *, may_be_link: bool = True) -> str:
    """Return why litefs_run could not use or create this directory as the current user, or ""."""
    if os.path.islink(path) and not may_be_link:
        return "is a symbolic link, not a directory"
    try:
        status = os.stat(path)
    except FileNotFoundError:
        return _creation_problem(path)
    except OSError as error:
        return f"is not accessible ({error.strerror})"
    if not stat.S_ISDIR(status.st_mode):
        return "is not a directory"
    if reason := _write_problem(path):
        return f"is not writable for user {os.geteuid()} ({reason})"
    return "" if is_open_volume(path) else owner_problem(path)


def is_open_volume(path: Path) -> bool:
    """Return True for this user's empty volume that others can write to, as k3s and kind provide it."""
    status = os.stat(path)
    if status.st_uid != os.geteuid() or not _is_writable_for_others(status) or owner_problem(path.parent):
        return False
    if status.st_mode & stat.S_ISVTX:  # meant for all users, like /tmp and /dev/shm
        return False
    return top_mount(real_mount_path(path)) is not None and is_empty_volume(path)


def is_empty_volume(path: Path) -> bool:
    return set(os.listdir(path)) <= {"lost+found"}


def owner_problem(path: Path) -> str:
    """Return how another user could change or replace this directory, or "".

    This is the rule of OpenSSH's StrictModes with two exceptions: this user's groups may have write access, and parents
    may have the sticky bit, like /tmp, where only the owner of a file can replace it.
    """
    ends = {path, path.resolve()}
    for entry in visited_paths(path):
        with suppress(FileNotFoundError):
            status = entry.lstat()
            if status.st_uid not in (0, os.geteuid()):
                return (
                    f"is not safe: {entry} belongs to user {status.st_uid}. Run this command as that user, change the "
                    "owner, or set another path"
                )
            is_sticky = status.st_mode & stat.S_ISVTX and entry not in ends
            if _is_writable_for_others(status) and not is_sticky:
                return f"is not safe: other users can write to {entry}. Run: chmod go-w {entry}"
    return ""


def temporary_directory() -> Path | None:
    """Return a directory where SQLite and Python can create temporary files, or None if there is none."""
    candidates = map(Path, filter(None, (os.environ.get("TMPDIR"), *_TEMPORARY)))
    return next((path for path in candidates if os.path.isdir(path) and not _write_problem(path)), None)


def is_disk_full(path: Path) -> bool:
    """Return True if this directory's file system has less than 1 MiB left, False if that is unknown."""
    return is_full(free_space(path))


def is_full(space: int | None) -> bool:
    """Return True if less than 1 MiB is left, False if `space` is unknown."""
    return space is not None and space < _FULL_BELOW


def free_space(path: Path) -> int | None:
    """Return the bytes left on this directory's file system, None if it is not accessible or does not report them.

    Return 0 if no file can be created there: LiteFS needs one for each transaction.
    """
    try:
        room = os.statvfs(path)
    except OSError:
        return None
    if room.f_files and not room.f_favail:
        return 0
    return room.f_bavail * room.f_frsize if room.f_blocks else None


def read_cluster_id(data_path: Path) -> str | None:
    """Return the id of the cluster that DATA_PATH belongs to; None before its first start. Raise OSError."""
    with suppress(FileNotFoundError):
        return (data_path / "clusterid").read_text("utf-8", "replace").strip()
    return None


def overlap(path: Path, mount_path: Path) -> Path | None:
    """Return the real path of `path` if it overlaps `mount_path`, else None.

    Symbolic links on the mount itself are not followed, because LiteFS may not respond.
    """
    mount = real_mount_path(mount_path)
    real = _followed(path, mount)
    return real if real.is_relative_to(mount) or mount.is_relative_to(real) else None


def real_mount_path(mount_path: Path) -> Path:
    """Return the path as the kernel lists it. Its last part is not resolved, because that fails on a dead mount."""
    return mount_path.parent.resolve() / mount_path.name


def real_shared_path(path: Path) -> Path:
    """Resolve all symbolic links. Unlike `Path.resolve`, this sends no request to a mount on the path itself."""
    return _followed(path, stop=None)


def is_in_any(path: Path, shared: Iterable[Path]) -> bool:
    """Return True if an absolute path leads into one of these shared directories."""
    roots = [real_shared_path(root) for root in shared]
    # Go from the top, and stop at the first shared directory: its mount may hang.
    steps = [*reversed(path.parents), path]
    return any(real_shared_path(step).is_relative_to(root) for step in steps for root in roots)


def has_only_data(directory: Path, project: Path) -> bool:
    """Return True unless the directory contains the project, or belongs to no single project. Both are real paths."""
    return not project.is_relative_to(directory) and not is_general(directory)


def is_general(directory: Path) -> bool:
    """Return True for the home directory, a temporary directory, and the directories above these."""
    general = (os.path.expanduser("~"), os.environ.get("TMPDIR") or "/tmp", "/tmp", "/var/tmp")
    return any(Path(path).resolve().is_relative_to(directory) for path in general)


def is_on_network(path: Path) -> bool:
    """Return True if an absolute path, which need not exist, is on a file system that several machines can mount."""
    try:
        _, kind = file_system_at(real_shared_path(path))
    except OSError:  # only Linux has /proc
        return False
    return kind in _NETWORK_FILE_SYSTEMS


def _creation_problem(path: Path) -> str:
    if path.is_symlink():
        return f"is a symbolic link to {os.readlink(path)}, which does not exist"
    ancestor = next(parent for parent in path.parents if parent.is_symlink() or exists(parent))
    if not ancestor.is_dir():
        return f"cannot be created: {ancestor} is not a directory"
    if reason := _write_problem(ancestor):
        return f"does not exist, and user {os.geteuid()} cannot create it in {ancestor} ({reason})"
    return owner_problem(path)


def visited_paths(path: Path) -> Iterator[Path]:
    """Yield the path, its parents, and the same for the target of each symbolic link among them."""
    visited: set[Path] = set()
    left = [path]
    while left:
        current = left.pop()
        for entry in (current, *current.parents):
            if entry not in visited:
                visited.add(entry)
                yield entry
                if entry.is_symlink():
                    left.append(Path(os.path.normpath(entry.parent.resolve() / entry.readlink())))


def _is_writable_for_others(status: os.stat_result) -> bool:
    # Many systems create directories that a user's own group can write to (umask 002).
    is_own_group = status.st_gid in (0, os.getegid(), *os.getgroups())
    return stat.S_ISDIR(status.st_mode) and bool(status.st_mode & (0o002 if is_own_group else 0o022))


def _write_problem(directory: Path) -> str:
    """Return why this user cannot create a file there, or ""."""
    if not os.access(directory, os.W_OK | os.X_OK, effective_ids=os.access in os.supports_effective_ids):
        is_read_only = os.statvfs(directory).f_flag & os.ST_RDONLY
        return os.strerror(errno.EROFS if is_read_only else errno.EACCES)
    try:
        # A file without a name, so that nothing is left behind.
        os.close(os.open(directory, os.O_TMPFILE | os.O_WRONLY | os.O_CLOEXEC, 0o600))
    except OSError as error:
        # Some file systems do not support O_TMPFILE.
        if error.errno not in (errno.EOPNOTSUPP, errno.EISDIR, errno.EINVAL):
            return str(error.strerror)
    return ""


def _followed(path: Path, stop: Path | None) -> Path:
    """Resolve symbolic links, except below `stop`."""
    current = Path("/")
    rest = list(path.parts[1:])
    links = 0
    while rest:
        current /= rest.pop(0)
        if current == stop:
            return current.joinpath(*rest)
        try:
            target = Path(os.readlink(current))
        except OSError:
            continue
        links += 1
        if links > _MAX_LINKS:
            break
        resolved = Path(os.path.normpath(current.parent / target))
        current = Path("/")
        rest = [*resolved.parts[1:], *rest]
    return current.joinpath(*rest)
