"""FUSE and the rights to mount: what LiteFS needs from the machine besides its binary."""

import errno
import os
import shutil
from dataclasses import dataclass

FUSE_DEVICE = "/dev/fuse"
FUSE_CONF = "/etc/fuse.conf"

_CAP_SYS_ADMIN = 21


@dataclass(frozen=True, slots=True)
class Requirement:
    """Something that this machine lacks, and the command that provides it.

    `code` is the stable id of its system check without the app label ("E010").
    """

    code: str
    missing: str
    command: str


def missing_requirements(is_root: bool, allow_other: bool) -> list[Requirement]:
    """Return what this machine lacks to mount LiteFS for this user.

    LiteFS mounts with fusermount3, even as root. That program runs as root, but opens /dev/fuse and reads
    /etc/fuse.conf with the rights of its caller (fusermount.c of libfuse 3).
    """
    found = []
    if error := _fuse_device_error():
        command = "modprobe fuse, on the host; for a container give --device /dev/fuse to docker run"
        if error.errno == errno.EACCES:
            command = f"chmod 666 {FUSE_DEVICE}, as root"
        found.append(Requirement("E010", f"{FUSE_DEVICE} ({error.strerror})", command))
    if not _may_mount():
        command = "docker run --cap-add SYS_ADMIN --security-opt apparmor=unconfined ..."
        found.append(Requirement("E011", "the right to mount (CAP_SYS_ADMIN)", command))
    if shutil.which("fusermount3") is None:
        found.append(Requirement("E012", "fusermount3", "apt-get install fuse3, or your system's package of that name"))
    if is_root:
        return found
    if not _has_name():
        user = os.getuid()
        command = f"useradd --uid {user} NAME, as root"
        found.append(Requirement("E040", f"a name for user {user}, which fusermount3 needs", command))
    if allow_other and not _has_user_allow_other():
        command = f"echo user_allow_other | sudo tee -a {FUSE_CONF}"
        found.append(Requirement("E013", f"user_allow_other in {FUSE_CONF}", command))
    return found


def _fuse_device_error() -> OSError | None:
    try:
        os.close(os.open(FUSE_DEVICE, os.O_RDWR | os.O_CLOEXEC))
    except OSError as error:
        return error
    return None


def _may_mount() -> bool:
    """Return True unless this container lacks CAP_SYS_ADMIN, which fusermount3 needs too (proc_pid_status(5))."""
    with open("/proc/self/status", encoding="utf-8") as status:
        bounding = next(line.split()[1] for line in status if line.startswith("CapBnd:"))
    return bool(int(bounding, 16) >> _CAP_SYS_ADMIN & 1)


def _has_name() -> bool:
    """Return False for a user without an entry in /etc/passwd, as with `docker run --user NUMBER`."""
    import pwd  # Unix only

    try:
        pwd.getpwuid(os.getuid())
    except KeyError:
        return False
    return True


def _has_user_allow_other() -> bool:
    try:
        with open(FUSE_CONF, encoding="utf-8", errors="replace") as conf:
            return any(line.split("#")[0].strip() == "user_allow_other" for line in conf)
    except OSError:
        return False
