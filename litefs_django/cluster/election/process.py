"""The lease process: Raft, Consul's API and the relay in one event loop. It ends if one of them fails."""

import asyncio
import logging
import math
import signal
import socket
from collections.abc import Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from litefs_django.cluster.election.candidacy import Candidacy
from litefs_django.cluster.election.consul_api import ConsulApi
from litefs_django.cluster.election.following import Following
from litefs_django.cluster.election.http_server import serve_http
from litefs_django.cluster.election.lease import LeaseService
from litefs_django.cluster.election.lock_need import LockNeed
from litefs_django.cluster.election.pause_guard import PauseGuard
from litefs_django.cluster.election.process_config import LeaseProcessConfig
from litefs_django.cluster.peers.control import NAME as CONTROL
from litefs_django.cluster.raft.in_sync_tracker import InSyncTracker
from litefs_django.cluster.raft.links.cluster_token import TokenKeeper
from litefs_django.cluster.raft.local_member import LocalMember
from litefs_django.cluster.raft.proposals import hand_over_leadership
from litefs_django.cluster.replication import last_transactions
from litefs_django.cluster.replication.events import OwnEvents
from litefs_django.cluster.replication.pending_transactions import PendingTransactions
from litefs_django.cluster.replication.relay import Relay
from litefs_django.cluster.replication.spare_connections import FarNodes
from litefs_django.cluster.replication.tunnel import serve_tunnel
from litefs_django.cluster.replication.unreplicated_saver import OWN_START
from litefs_django.cluster.standby.confirmations import Confirmations
from litefs_django.cluster.standby.receipts import MESSAGE, ReceiptSender
from litefs_django.cluster.standby.received_file import ReceivedFileWriter
from litefs_django.cluster.standby.safekeeping import Safekeeper, replay
from litefs_django.cluster.standby.selection import Standby
from litefs_django.cluster.standby.spool import Spool
from litefs_django.ipc.log_format import LevelFormatter
from litefs_django.ipc.node_file import LEASE_HEARTBEAT, NodeFileLeaseWriter
from litefs_django.ipc.readers_file import ReadersFile
from litefs_django.litefs.transaction_files import last_positions
from litefs_django.system.errors import LiteFSError
from litefs_django.system.event_loop import BackgroundTasks, call_in_loop, on_task_error
from litefs_django.system.mutual_tls import LAST_TRANSACTIONS, TUNNEL
from litefs_django.system.processes import add_niceness

logger = logging.getLogger(__name__)

# Exit status after a failure that a restart may repair.
EXIT_RESTART = 3
# Renewals must not wait for a busy application (DESIGN.md, "A busy machine").
_NICENESS = -10
# Each DNS lookup that hangs occupies a thread, and a new primary needs one within half a second.
_MAX_THREADS = 64
# Seconds by which a heartbeat may be early.
_EARLY_BEAT = LEASE_HEARTBEAT / 3


def run(config: LeaseProcessConfig) -> int:
    """Run until SIGTERM or SIGINT. Return the exit status: 0, EXIT_RESTART, or 1 if it cannot start."""
    handler = logging.StreamHandler()
    handler.setFormatter(LevelFormatter())
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    logging.getLogger("pysyncobj").setLevel(logging.CRITICAL)
    if not add_niceness(_NICENESS):
        logger.info("Running at normal CPU priority. A higher one needs CAP_SYS_NICE, or LimitNICE=-10 in systemd.")

    async def run_in_loop() -> int:
        return await _LeaseProcess(config).run()

    try:
        return asyncio.run(run_in_loop())
    except LiteFSError as error:
        logger.error(str(error))
        return 1


class _LeaseProcess:
    """Creates the parts of the process, runs them, and passes events between them. Used in the event loop."""

    def __init__(self, config: LeaseProcessConfig) -> None:
        self._config = config
        self._loop = asyncio.get_running_loop()
        self._tasks = BackgroundTasks()
        # Done once the process has to end. It has the error, if any.
        self._ended: asyncio.Future[None] = self._loop.create_future()
        self._next_beat: asyncio.TimerHandle | None = None  # None before the first heartbeat
        self._last_grant = 0
        self._node_file = NodeFileLeaseWriter(config.run_path)
        self._member = LocalMember(
            config.name,
            config.nodes,
            ttl=config.ttl,
            shortest_ttl=config.shortest_ttl,
            directory=config.directory,
            is_bootstrap=config.is_bootstrap,
            is_synchronous=bool(config.synchronous_mode),
            priority=config.priority,
            fixed_primary=config.fixed_primary,
        )
        self._token = TokenKeeper(config.run_path)
        self._member.tell(cluster_token=self._token.current)
        self._following = Following(config, self._member, self._node_file)
        spool = Spool(config.directory)

        # A witness has no LiteFS, and therefore none of these three.
        self._receipts: ReceiptSender | None = None
        self._events: OwnEvents | None = None
        self._lock_need: LockNeed | None = None
        if litefs := self._following.litefs:
            incoming = PendingTransactions(self._node_file.set_waiting_since)
            followed = self._following.saver.followed_grant
            keeper = Safekeeper(spool, self._following.read_positions, incoming.has_applied, followed)
            self._receipts = ReceiptSender(self._member, incoming, keeper)
            self._events = OwnEvents(incoming, litefs.base_url, litefs.positions)
            self._lock_need = LockNeed(self._member, self._receipts, litefs, config.run_path, priority=config.priority)

        self._relay = self._create_relay()
        self._far_nodes = FarNodes(config.name, self._relay.spares, config.run_path)
        self._lease = self._create_lease(spool)
        self._in_sync = InSyncTracker(
            self._member,
            config.urls,
            directory=config.directory,
            data_path=config.data_path,
            read_positions=self._following.read_candidate_positions,
            is_primary=lambda: self._lease.local_lease is not None,
            update=self._lease.update_in_sync,
            reserved=[OWN_START],
        )
        self._standby = self._create_standby() if litefs else None
        self._pause_guard = PauseGuard(self._member, self._lease)
        self._member.on_change = partial(call_in_loop, self._loop, self._on_change)
        self._member.after_step = self._beat_if_due

    def _create_relay(self) -> Relay:
        config = self._config
        following = self._following
        litefs = urlsplit(config.litefs_url or "")
        return Relay(
            config.identity,
            config.nodes,
            litefs=(litefs.hostname or "", litefs.port or 0),
            control=config.run_path / CONTROL,
            holds=following.try_to_replicate_from,
            serve_raft=self._member.connections.serve,
            services={
                TUNNEL: partial(serve_tunnel, config.application, config.https_identity),
                LAST_TRANSACTIONS: partial(
                    last_transactions.serve, config.data_path, lambda: following.history, following.saver.last_followed
                ),
            },
            observe=self._receipts.observe_connection if self._receipts else None,
        )

    def _create_lease(self, spool: Spool) -> LeaseService:
        following = self._following
        litefs_url = self._config.litefs_url or ""
        readers_file = ReadersFile(self._config.run_path)
        connect = partial(self._relay.spares.take, protocol=LAST_TRANSACTIONS)
        candidacy = Candidacy(
            self._member,
            read_positions=following.read_positions,
            is_incomplete=following.is_incomplete,
            is_stopping=self._node_file.is_stopping,
            receipts=self._receipts,
            replay=partial(replay, spool, litefs_url, readers_file),
            fetch=partial(last_transactions.fetch, connect, litefs_url, readers_file, following.saver.last_followed),
        )
        return LeaseService(
            self._member,
            candidacy,
            read_last=partial(last_positions, self._config.data_path),
            store_start=following.saver.store_own_start,
            publish_deadline=self._node_file.set_deadline,
            cut_replication=self._relay.cut,
            on_grant=self._on_grant,
            inherited_deadline=self._node_file.deadline() or math.inf,
        )

    def _create_standby(self) -> Standby | None:
        """Create the file in which commits look for confirmations. Without SYNCHRONOUS_MODE, return None."""
        file = ReceivedFileWriter(self._config.run_path)
        mode = self._config.synchronous_mode
        if not mode:
            file.begin(0)  # no commit waits
            return None
        member = self._member
        lease = self._lease
        others = set(self._config.urls) - {member.name}
        confirmations = Confirmations(
            member,
            others,
            file,
            is_strict=mode == "strict",
            records=lease.possible_records,
            candidates=others.intersection(self._config.candidates),
        )
        standby = Standby(
            member,
            confirmations,
            update=lease.update_in_sync,
            confirm_start=lease.confirm_start,
            read_positions=self._following.read_positions,
            lag=self._in_sync.lag,
        )
        member.connections.handlers[MESSAGE] = standby.on_message
        lease.read_confirmed = lambda: confirmations.confirmed
        self._in_sync.on_report = standby.on_change
        return standby

    async def run(self) -> int:
        """Run all parts until a signal arrives, or one of them fails. Return the exit status."""
        api = ConsulApi(self._lease, self._config.key, self._relay.addresses, self._following.try_to_follow)
        if self._events is not None:
            self._events.start()
        for number in (signal.SIGTERM, signal.SIGINT):
            self._loop.add_signal_handler(number, self._end)
        on_task_error(self._end)
        self._loop.set_default_executor(ThreadPoolExecutor(_MAX_THREADS))
        async with AsyncExitStack() as stack:
            await self._relay.start()
            stack.push_async_callback(self._relay.close)
            self._start(stack, self._member.connections.run(self._relay.connect_raft))
            self._start(stack, serve_http(socket.socket(fileno=self._config.listener), api.handle))
            self._start(stack, self._member.run())
            self._start(stack, self._in_sync.run())
            self._start(stack, self._in_sync.keep_storing())
            self._start(stack, self._following.outcomes.run())
            stack.callback(self._far_nodes.tunnel.lead_to, None)
            if self._standby is not None:
                self._start(stack, self._standby.run())
            if self._lock_need is not None:
                self._start(stack, self._following.activate(self._lease.wait_until_current))
                self._lock_need.watch.start()
            # Beat even if the process has to end already: the supervisor restarts it only after a heartbeat.
            self._beat()
            await asyncio.wait([self._ended])
            if not self._ended.exception():
                await hand_over_leadership(self._member)
        if error := self._ended.exception():
            logger.error("%s", error, exc_info=None if isinstance(error, LiteFSError) else error)
            return EXIT_RESTART
        return 0

    def _start(self, stack: AsyncExitStack, work: Coroutine[Any, Any, None]) -> None:
        """Start a task that `stack` cancels. An error in the task ends the process."""
        stack.callback(self._tasks.start(work).cancel)

    def _end(self, error: BaseException | None = None) -> None:
        if self._ended.done():
            return
        if error is None:
            self._ended.set_result(None)
        else:
            self._ended.set_exception(error)

    def _on_change(self) -> None:
        """Pass on a change of the replicated state or of the peers. The order matters only where it is commented."""
        # First: this ends a lost grant, and clears its deadline, before another part lets a commit return.
        self._lease.on_change()
        if self._standby is not None:
            self._standby.on_change()
        if self._receipts is not None:
            self._receipts.on_change()
        self._in_sync.on_change()
        # The guard decides before its decision is published.
        self._pause_guard.on_change()
        self._publish_role()
        if self._lock_need is not None:
            self._lock_need.update()
        self._following.on_change()
        if self._lease.local_lease is None:
            self._learn_token()

    def _learn_token(self) -> None:
        """Take the cluster token from the other nodes. A primary keeps its own."""
        peers = self._member.peers
        primary = peers.get(self._member.holder or "")
        # The state still names a holder that has restarted, and a hello may be from before the grant.
        if primary is not None and primary.lease_left and primary.cluster_token is not None:
            self._token.follow(primary.cluster_token)
        else:
            self._token.merge(hello.cluster_token for hello in peers.values() if hello.cluster_token is not None)
        self._member.tell(cluster_token=self._token.current)

    def _on_grant(self, grant: int) -> None:
        if grant and self._last_grant not in (0, grant):
            # The hello may still name the successor of an earlier grant, which would cancel its reads (lock_need.py).
            self._member.tell(successor="")
        if grant and grant != self._last_grant:
            self._token.lead(self._member.term, self._member.member_list, self._member.state.in_sync)
            self._member.tell(cluster_token=self._token.current)
        self._last_grant = grant or self._last_grant
        if self._events is not None:
            self._events.set_primary(grant != 0)
        if self._standby is not None:
            self._standby.begin(grant)
            if start := self._member.state.start_of(grant):
                self._following.outcomes.begin(start)

    def _publish_role(self) -> None:
        self._node_file.set_confirmed(self._pause_guard.is_confirmed)
        self._node_file.set_holder(self._member.holder)

    def _beat_if_due(self) -> None:
        """Beat if that is due soon. Each step of Raft calls this, too, which saves a wake-up."""
        if self._next_beat is None or self._ended.done():
            return
        if self._next_beat.when() < self._loop.time() + _EARLY_BEAT:
            self._next_beat.cancel()
            self._beat()

    def _beat(self) -> None:
        """Show that this process works (DESIGN.md, "When a process fails"), and update what changes with time."""
        self._next_beat = self._loop.call_later(LEASE_HEARTBEAT, self._beat_if_due)
        self._node_file.beat()
        # Also without a change of the state: without a majority the lease expires, and nothing is applied.
        self._publish_role()
        self._node_file.set_voting(not self._member.membership.awaits_permission)
        if self._lock_need is not None:  # a witness forwards no requests either
            self._far_nodes.stay_connected(self._member.layout, self._member.holder)
            self._lock_need.update()
