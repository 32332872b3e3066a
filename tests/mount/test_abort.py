"""Aborting a mount is the only way to end a LiteFS that was killed while it waited for a reader's page."""

import os
import subprocess
import sys
from contextlib import suppress

import pytest

from litefs_django.system.errors import MountError
from litefs_django.system.mount_table import abort, is_mounted
from litefs_django.system.threads import run_in_thread
from tests.support.fixtures import MakeCluster
from tests.support.node import Node
from tests.support.requirements import require

# systemd mounts fusectl at boot. Without CAP_SYS_ADMIN, root is only the owner of the mount.
AS_OWNER = """
mountpoint -q /sys/fs/fuse/connections || mount -t fusectl none /sys/fs/fuse/connections
exec setpriv --bounding-set=-sys_admin --inh-caps=-sys_admin "$@"
"""
ABORT = "import sys; from litefs_django.system.mount_table import abort; abort(sys.argv[1])"


@pytest.fixture
def node(start_cluster: MakeCluster) -> Node:
    require("only root can unmount by force" if os.geteuid() else None)
    return start_cluster(1, bare=True).primary


def test_with_an_open_file(node: Node) -> None:
    """A child process would inherit the file, and hang."""
    descriptor = os.open(node.mount / ".lag", os.O_RDONLY)
    with node.paused("litefs"):
        hanging = run_in_thread(node.detector.lag)
        with pytest.raises(TimeoutError):
            hanging.result(0.5)
        run_in_thread(lambda: abort(node.mount)).result(10)
        with pytest.raises(MountError, match="LiteFS does not respond"):
            hanging.result(10)
    with suppress(OSError):
        os.close(descriptor)
    assert not is_mounted(node.mount)


def test_without_the_right_to_unmount(node: Node) -> None:
    with node.paused("litefs"):
        hanging = run_in_thread(node.detector.lag)
        command = ["unshare", "--mount", "sh", "-ec", AS_OWNER, "sh", sys.executable, "-c", ABORT, str(node.mount)]
        subprocess.run(command, check=True)
        with pytest.raises(MountError, match="LiteFS does not respond"):
            hanging.result(10)
