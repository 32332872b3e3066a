"""Takes a node out of service while it cannot store writes, and reports the reason (../DESIGN.md)."""

from __future__ import annotations

from litefs_django._litefs.supervisor.damage_watch import DamageWatch
from litefs_django._litefs.supervisor.disk_watch import DiskWatch
from litefs_django._litefs.supervisor.litefs_process import LiteFSProcess
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django._litefs.supervisor.write_watch import WriteWatch
from litefs_django._litefs.synchronous.received_file import ReceivedFileWriter, State
from litefs_django._litefs.threads import failing_loops

# Seconds without LiteFS, in which another node takes over. With Consul, the lease of a killed LiteFS has to expire.
_PAUSE = 2.0


class NodeHealth:
    """Watches the disk, the writes and the files. Gives up the role by killing LiteFS, which needs no working disk.

    `received` is None without Raft.
    """

    def __init__(self, config: SupervisorConfig, litefs: LiteFSProcess, received: ReceivedFileWriter | None) -> None:
        self._config = config
        self._litefs = litefs
        self._received = received
        self.disk = DiskWatch(config.data_path, self._leave_disk)
        self._damage = DamageWatch(config, litefs.healer, lambda: litefs.mount_report.is_up)
        self._writes = [WriteWatch(config, name, litefs, self.disk, self._give_up) for name in config.databases]

    def start(self) -> None:
        self._litefs.healer.start()
        self._damage.start()
        self.disk.start()
        for watch in self._writes:
            watch.start()

    @property
    def standby_state(self) -> State:
        """The condition for acknowledging a commit, while this node is the primary."""
        return State.WAITING if self._received is None else self._received.state

    def problems(self) -> list[tuple[str, str]]:
        """Return what is wrong with this node, each with its fix."""
        return [
            *self.disk.problems(),
            *self._litefs.healer.problems(),
            *(problem for watch in self._writes for problem in watch.problems()),
            *((text, "The log of litefs_run has the details. Restart it.") for text in failing_loops()),
        ]

    @property
    def _has_successor(self) -> bool:
        return self._config.is_elected and bool(self._config.others) and self.standby_state is State.WAITING

    def _leave_disk(self) -> None:
        """Stop being the primary or the standby. A primary that no node can replace keeps serving reads."""
        if self._has_successor or not self._litefs.mount_report.is_primary:
            self._litefs.suspend(_PAUSE)

    def _give_up(self, database: str) -> bool:
        """Restart LiteFS. Return False instead if it would not start again, and no other node can take over."""
        has_successor, healer = self._has_successor, self._litefs.healer
        if not has_successor and not healer.is_damaged:
            self._damage.check(database)
        if not has_successor and healer.is_damaged:
            return False
        self._litefs.suspend(_PAUSE if has_successor else 0.0)
        return True
