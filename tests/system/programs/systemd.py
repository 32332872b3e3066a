"""A server with a real systemd: a container with a temporary copy of this machine's files."""

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

import psutil

from tests.support.machine import CleanedUp, wait_until

_SYSTEMD = Path("/lib/systemd/systemd")
# "$0" is an empty directory. The paths in "$@" are for all users, and may be on other file systems. /proc/sys and /sys
# are read-only, because they belong to the whole machine.
_BOOT = r"""
set -e
mount -t tmpfs none "$0"
cd "$0"
mkdir changes work root
mount -t overlay -o lowerdir=/,upperdir=changes,workdir=work none root
cd root
mount -t proc none proc
mount --bind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro none sys
mount -t cgroup2 none sys/fs/cgroup
mount -t tmpfs none run
mount -t tmpfs none tmp
mount -t tmpfs none dev
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=666 none dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
mknod -m 666 dev/null c 1 3
mknod -m 666 dev/zero c 1 5
mknod -m 666 dev/random c 1 8
mknod -m 666 dev/urandom c 1 9
mknod -m 666 dev/fuse c 10 229
for path; do
    if [ -f "$path" ]; then
        install -D "$path" ".$path"
    elif [ -z "$(ls -A ".$path" 2>/dev/null)" ]; then
        layer=$(mktemp -d -p "$0")
        mkdir -p "$layer/changes" "$layer/work" ".$path"
        mount -t overlay -o "lowerdir=$path,upperdir=$layer/changes,workdir=$layer/work" none ".$path"
    fi
    while [ "$path" != / ]; do
        path=$(dirname "$path")
        chmod o+x ".$path"
    done
done
rm -rf etc/fstab etc/systemd/system
mkdir -p etc/systemd/system old
printf '[Unit]\nRequires=basic.target\nAfter=basic.target\n' > etc/systemd/system/server.target
ip link set lo up
pivot_root . old
umount -l old
exec setpriv --bounding-set=-sys_boot,-sys_module,-sys_rawio,-sys_time \
    env -i container=other PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd --unit=server.target --show-status=0
"""


def systemd_problem() -> str | None:
    """Return why systemd cannot run in a container here; None if it can."""
    if os.geteuid():
        return "only root can start a container"
    if not _SYSTEMD.exists():
        return "systemd is not installed"
    return None if _cgroups() else "there are no cgroups of version 2"


def _cgroups() -> Path | None:
    """Return where the cgroups of version 2 are mounted."""
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        if " - cgroup2 " in line:
            return Path(line.split(" ")[4])
    return None


class SystemdServer(CleanedUp):
    """The server. All its users can read `paths`."""

    def __init__(self, directory: Path, paths: Sequence[Path]) -> None:
        self._directory = directory
        self._paths = paths
        cgroups = _cgroups()
        assert cgroups is not None
        self._cgroup = cgroups / f"litefs-test-{os.getpid()}"
        self._unshare: subprocess.Popen[bytes] | None = None
        self._enter: list[str] = []

    def start(self) -> None:
        self._cgroup.mkdir()
        join = 'echo $$ > "$0/cgroup.procs"; exec "$@"'
        unshare = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--net", "--ipc", "--uts", "--cgroup"]
        boot = ["sh", "-c", _BOOT, str(self._directory), *map(str, self._paths)]
        self._unshare = subprocess.Popen(["sh", "-c", join, str(self._cgroup), *unshare, *boot])
        process = psutil.Process(self._unshare.pid)
        (systemd,) = wait_until(lambda: [it for it in process.children() if it.name() == "systemd"], "systemd starts")
        self._enter = ["nsenter", f"--target={systemd.pid}", "--all", "env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin"]
        wait_until(lambda: self.run("systemctl", "is-active", "server.target").returncode == 0, "the server is up")

    def run(self, *command: str, text: str = "") -> subprocess.CompletedProcess[str]:
        """Run a command as root, with `text` as its input."""
        return subprocess.run([*self._enter, *command], input=text, capture_output=True, text=True, check=False)

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        """Create a file, and its directory."""
        written = self.run("install", "-D", f"--mode={mode:o}", "/proc/self/fd/0", path, text=text)
        assert written.returncode == 0, written.stderr

    def clean_up(self) -> None:
        if self._unshare is not None:
            self._unshare.kill()  # and with it all processes of the server
            self._unshare.wait()
        if self._cgroup.exists():
            wait_until(lambda: not (self._cgroup / "cgroup.events").read_text().startswith("populated 1"), "they ended")
            for directory, _, _ in os.walk(self._cgroup, topdown=False):
                os.rmdir(directory)
