"""The probes of a node with data, and what they have found (../DESIGN.md)."""

import time

from litefs_django.cluster.standby.received_file import ReceivedFileWriter, State
from litefs_django.health.rules import Problem
from litefs_django.ipc.node_file import NodeFileWriter
from litefs_django.supervisor.processes.application import ApplicationProcess
from litefs_django.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django.supervisor.reports import Reports
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.supervisor.watch import Probe, thread_problems
from litefs_django.supervisor.watches.blocking_reads import BlockingReadsWatch
from litefs_django.supervisor.watches.damaged_database import DamageWatch
from litefs_django.supervisor.watches.failing_disk import FailingDiskWatch
from litefs_django.supervisor.watches.failing_writes import FailingWritesWatch
from litefs_django.supervisor.watches.servers import OwnServerProbe, ServerProbe
from litefs_django.supervisor.watches.stalled_replica import StalledReplicaWatch
from litefs_django.system.errors import LiteFSApiError
from litefs_django.system.threads import call_for_each

# Seconds.
_ANSWER_TIMEOUT = 1.0
_CONFIRMATION_TIMEOUT = 0.3
_DEADLOCK_TIMEOUT = 5.0  # for the mount, and then again for the API


class NodeHealth:
    """Owns the watches of a node. `server` is None if the node has no URL.

    `write_fault` and `deadlocked_for` change only in `update`, so one decision sees one value of each.
    """

    def __init__(
        self,
        config: SupervisorConfig,
        litefs: LiteFSProcess,
        app: ApplicationProcess,
        received: ReceivedFileWriter,
        node_file: NodeFileWriter,
    ) -> None:
        self._config = config
        self._litefs = litefs
        self._received = received
        self._damage = DamageWatch(config, litefs)
        self._api = Probe("api-probe", self._api_times_out)
        self.app = app
        self.reports = Reports()
        self.write_fault = ""
        self.deadlocked_for = 0.0  # seconds for which LiteFS has hung
        self.disk = FailingDiskWatch(config.data_path)
        self._writes = [FailingWritesWatch(config, name, litefs, self.disk) for name in config.databases]
        self.stall = StalledReplicaWatch(config, litefs, node_file.set_stalled)
        self.reads = BlockingReadsWatch(config, litefs)
        self.server: OwnServerProbe | None = None
        self.servers: dict[str, ServerProbe] = {}
        for name in config.applications:
            if name == config.name:
                self.server = OwnServerProbe(config, litefs, app, self.reports)
                self.servers[name] = self.server
            else:
                self.servers[name] = ServerProbe(config, name, litefs)

    def start(self) -> None:
        probes = self._damage, self._api, self.disk.probe, self.stall, self.reads
        for watch in (*probes, *self._writes, *self.servers.values()):
            watch.start()

    def update(self) -> None:
        """Judge the disk, the writes and LiteFS by what the threads have found. Call this regularly. Never blocks."""
        # On a node with data, this watch has no thread of its own. Only its probe has.
        self.disk.check()
        faults = [watch.fault for watch in self._writes]
        self.write_fault = next(filter(None, faults), "")
        self._update_deadlock()

    @property
    def standby_state(self) -> State:
        """The condition for acknowledging a commit, while this node is the primary."""
        return self._received.state

    def problems(self) -> list[Problem]:
        """Return what is wrong with this node, each with its fix."""
        return [
            *self.disk.problems(),
            *self._litefs.repair.problems(),
            *self.reads.problems(),
            *(problem for watch in self._writes for problem in watch.problems()),
            *thread_problems(),
        ]

    @property
    def failing_servers(self) -> dict[str, str]:
        faults = {name: probe.fault for name, probe in self.servers.items()}
        return {name: fault for name, fault in faults.items() if fault}

    def confirm_failing_servers(self) -> dict[str, str]:
        """Return `failing_servers` without those that answer now. Blocks for a moment."""
        timeout = _CONFIRMATION_TIMEOUT
        call_for_each(self.failing_servers, lambda name: self.servers[name].confirm_fault(timeout), timeout)
        return self.failing_servers

    def check_databases(self) -> bool:
        """Check all databases now. Return True if none is damaged. Takes seconds for each GB."""
        for name in self._config.databases:
            if not self._litefs.repair.is_damaged:
                self._damage.check_database(name)
        return not self._litefs.repair.is_damaged

    def has_successor(self) -> bool:
        """Return True if another node may take over. Blocks. Without SYNCHRONOUS_MODE, the state is always WAITING."""
        if not self._config.is_elected or self.standby_state is not State.WAITING:
            return False
        if self._received.grant:
            return True
        peers = self._config.peers
        others = self._config.others
        answers = call_for_each(others, lambda name: peers.find_info(name, _ANSWER_TIMEOUT), _ANSWER_TIMEOUT)
        return any(answers.values())

    def _update_deadlock(self) -> None:
        """Set `deadlocked_for`.

        LiteFS v0.5.14 can deadlock when its role changes while a process looks up a missing file: `Store.setLease`
        (store.go) and `RootNode.Lookup` (fuse/root_node.go) take two locks in opposite order. Both the mount and the
        API must time out: a large commit with a rollback journal can block the first, and a firewall the second.
        """
        since = self._litefs.blocked_since()
        seconds = 0.0 if since is None else time.monotonic() - since
        # Ask the API only while the mount hangs, and anew for each read that hangs.
        self._api.set_occasion(since if seconds > _DEADLOCK_TIMEOUT else None)
        self.deadlocked_for = seconds if self._api.result else 0.0

    def _api_times_out(self) -> bool:
        try:
            self._config.peers.client(self._config.name, _DEADLOCK_TIMEOUT).info()
        except LiteFSApiError as error:
            return isinstance(error.__cause__, TimeoutError)
        return False
