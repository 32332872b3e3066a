"""Takes a node out of service while it cannot store writes, and reports the reason (../../DESIGN.md)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from litefs_django._litefs.health.rules import Problem, Rule
from litefs_django._litefs.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django._litefs.supervisor.watches.damaged_database import DamageWatch
from litefs_django._litefs.supervisor.watches.failing_disk import FailingDiskWatch
from litefs_django._litefs.supervisor.watches.failing_writes import FailingWritesWatch
from litefs_django._litefs.synchronous.received_file import ReceivedFileWriter, State
from litefs_django._litefs.system.threads import call_for_each, failing_loops

# Seconds without LiteFS, in which another node takes over. With Consul, the lease of a killed LiteFS has to expire.
_PAUSE = 2.0
_ANSWER_TIMEOUT = 1.0  # seconds


class NodeHealth:
    """Watches the disk, the writes and the files. Gives up the role by killing LiteFS, which needs no working disk.

    `received` is None without Raft.
    """

    def __init__(self, config: SupervisorConfig, litefs: LiteFSProcess, received: ReceivedFileWriter | None) -> None:
        self._config = config
        self._litefs = litefs
        self._received = received
        self.disk = FailingDiskWatch(config.data_path, self._leave_disk)
        self._damage = DamageWatch(config, litefs)
        self._writes = [FailingWritesWatch(config, name, litefs, self.disk, self._give_up) for name in config.databases]

    def start(self) -> None:
        for watch in (self._litefs.repair, self._damage, self.disk.probe, self.disk, *self._writes):
            watch.start()

    @property
    def standby_state(self) -> State:
        """The condition for acknowledging a commit, while this node is the primary."""
        return State.WAITING if self._received is None else self._received.state

    def problems(self) -> list[Problem]:
        """Return what is wrong with this node, each with its fix."""
        return [
            *self.disk.problems(),
            *self._litefs.repair.problems(),
            *(problem for watch in self._writes for problem in watch.problems()),
            *(
                Rule.NODE_FAULT.problem(text, fix="The log of litefs_run has the details. Restart it.")
                for text in failing_loops()
            ),
        ]

    def check_databases(self) -> None:
        """Look for damage now. Takes seconds for each GB."""
        for name in self._config.databases:
            self._damage.check_database(name)

    def _has_successor(self) -> bool:
        """Return True if another node may take over. Without SYNCHRONOUS_MODE, the state is always WAITING."""
        if not self._config.is_elected or self.standby_state is not State.WAITING:
            return False
        if self._received is not None and self._received.grant:
            return True
        ask = partial(self._config.peers.find_info, timeout=_ANSWER_TIMEOUT)
        return any(call_for_each(self._config.others, ask, _ANSWER_TIMEOUT).values())

    def _leave_disk(self) -> None:
        """Stop being the primary or the standby. A primary that no node can replace keeps serving reads."""
        if not self._litefs.mount_report.is_primary or self._has_successor():
            self._litefs.suspend(_PAUSE)

    def _give_up(self, database: str, has_recovered: Callable[[], bool]) -> bool:
        """Restart LiteFS. Return False instead if it would not start again, and no other node can take over."""
        if self._has_successor():
            self._litefs.suspend(_PAUSE)
            return True
        if not self._litefs.repair.is_damaged:
            self._damage.check_database(database)  # takes seconds for each GB
        if self._litefs.repair.is_damaged or has_recovered():
            return False
        self._litefs.suspend(0.0)
        return True
