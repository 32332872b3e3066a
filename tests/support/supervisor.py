"""What the supervisor tells connections about its node, without a supervisor."""

import threading
from contextlib import closing

from litefs_django.ipc.node_file import HEARTBEAT, NodeFileWriter
from litefs_django.supervisor.commit_locks import CommitLocks
from litefs_django.system.file_lock import FileLock, commit_lock_path
from tests.support.machine import wait_until
from tests.support.node import DATABASE, Node


class Supervisor:
    """Writes the node file as the supervisor does."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.node_file = NodeFileWriter(node.settings.run_path)
        self._has_ended = threading.Event()
        self._thread = threading.Thread(target=self._beat)

    def __enter__(self) -> Supervisor:
        self.node_file.mark_mount_up()
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._has_ended.set()
        self._thread.join()
        self.node_file.close()

    def kill(self) -> None:
        self._node.kill()
        self.node_file.mark_mount_down()

    def start(self) -> None:
        CommitLocks(self._node.settings.run_path, [DATABASE]).renew()
        self._node.start()
        wait_until(self._node.is_primary, "it is primary again")
        self.node_file.mark_mount_up()

    def say_down(self) -> None:
        """Report LiteFS as down while it still runs, as the supervisor does before it stops LiteFS."""
        self.node_file.mark_mount_down()

    def restart_cleanly(self) -> None:
        """Restart LiteFS with the commit lock held, as the supervisor does. Open connections keep the mount busy."""
        with closing(FileLock(commit_lock_path(self._node.settings.run_path, DATABASE))) as commit_lock:
            assert commit_lock.acquire(10)
            self.node_file.mark_mount_down()
            self._node.stop()
            self.start()

    def _beat(self) -> None:
        while not self._has_ended.wait(HEARTBEAT):
            self.node_file.beat()
