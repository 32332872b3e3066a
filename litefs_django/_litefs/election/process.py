"""The lease process: Raft, Consul's API and the relay in one event loop. It ends if one of them fails."""

from __future__ import annotations

import asyncio
import logging
import signal
import socket
from collections.abc import Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from litefs_django._litefs.config.settings import SynchronousMode
from litefs_django._litefs.databases.transaction_files import last_positions
from litefs_django._litefs.election.candidacy import Candidacy
from litefs_django._litefs.election.consul_api import ConsulApi
from litefs_django._litefs.election.following import Following
from litefs_django._litefs.election.heartbeat import Heartbeat
from litefs_django._litefs.election.http_server import serve_http
from litefs_django._litefs.election.lease import LeaseService
from litefs_django._litefs.election.lock_need import LockNeed
from litefs_django._litefs.election.pause_guard import PauseGuard
from litefs_django._litefs.election.process_config import LeaseProcessConfig, LeaseProcessOptions
from litefs_django._litefs.errors import LiteFSError
from litefs_django._litefs.peers.control import NAME as CONTROL
from litefs_django._litefs.peers.identity import LAST_TRANSACTIONS, TUNNEL
from litefs_django._litefs.raft.in_sync_tracker import InSyncTracker
from litefs_django._litefs.raft.local_member import LocalMember
from litefs_django._litefs.raft.proposals import hand_over_leadership
from litefs_django._litefs.replication import last_transactions
from litefs_django._litefs.replication.events import OwnEvents
from litefs_django._litefs.replication.far_nodes import FarNodes
from litefs_django._litefs.replication.pending_transactions import PendingTransactions, Source
from litefs_django._litefs.replication.relay import Relay
from litefs_django._litefs.replication.tunnel import serve_tunnel
from litefs_django._litefs.replication.unreplicated_saver import OWN_START
from litefs_django._litefs.synchronous.confirmations import Confirmations
from litefs_django._litefs.synchronous.receipts import MESSAGE, ReceiptSender
from litefs_django._litefs.synchronous.received_file import ReceivedFileWriter
from litefs_django._litefs.synchronous.replay import replay
from litefs_django._litefs.synchronous.safekeeping import Safekeeper
from litefs_django._litefs.synchronous.spool import Spool
from litefs_django._litefs.synchronous.standby import Standby
from litefs_django._litefs.system.async_tasks import BackgroundTasks, call_in_loop, on_task_error
from litefs_django._litefs.system.log_format import LevelFormatter
from litefs_django._litefs.system.node_file import NodeFileLeaseWriter
from litefs_django._litefs.system.priority import add_niceness
from litefs_django._litefs.system.readers_file import ReadersFile

logger = logging.getLogger(__name__)

# Exit status after a failure that a restart may repair.
EXIT_RESTART = 3
# Renewals must not wait for a busy application (DESIGN.md, "A busy machine").
_NICENESS = -10
# Each DNS lookup that hangs occupies a thread, and a new primary needs one within half a second.
_MAX_THREADS = 64


def run(config: LeaseProcessConfig, options: LeaseProcessOptions, synchronous_mode: SynchronousMode = False) -> int:
    """Run until SIGTERM or SIGINT. Return the exit status: 0, EXIT_RESTART, or 1 if it cannot start."""
    handler = logging.StreamHandler()
    handler.setFormatter(LevelFormatter())
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    logging.getLogger("pysyncobj").setLevel(logging.CRITICAL)
    if not add_niceness(_NICENESS):
        logger.info("Running at normal CPU priority. A higher one needs CAP_SYS_NICE, or LimitNICE=-10 in systemd.")

    async def run_services() -> int:
        return await _create_services(config, options, synchronous_mode).run()

    try:
        return asyncio.run(run_services())
    except LiteFSError as error:
        logger.error(str(error))
        return 1


@dataclass(frozen=True, kw_only=True)
class _LiteFSParts:
    """The parts that watch this node's LiteFS, and confirm the transactions that it receives. A witness has none."""

    receipts: ReceiptSender
    events: OwnEvents
    lock_need: LockNeed


def _create_services(config: LeaseProcessConfig, options: LeaseProcessOptions, mode: SynchronousMode) -> _Services:
    """Create each part from earlier ones. `_Services._connect` adds the calls in the other direction."""
    ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    node_file = NodeFileLeaseWriter(config.run_path)
    member = LocalMember(
        config.name,
        config.nodes,
        ttl=config.ttl,
        directory=config.directory,
        is_bootstrap=config.is_bootstrap,
        is_synchronous=bool(mode),
        priority=options.priority,
    )
    following = Following(config, member, node_file)
    spool = Spool(config.directory)
    parts = _create_litefs_parts(config, options, member, node_file, following, spool)
    receipts = parts.receipts if parts else None
    relay = _create_relay(config, options, member, following, receipts)
    far_nodes = FarNodes(config.name, relay.spares, config.run_path)
    lease = _create_lease(config, member, node_file, following, spool, receipts, relay)
    api = ConsulApi(
        member, lease.candidacy, lease, key=config.key, relays=relay.addresses, may_follow=following.try_to_follow
    )
    in_sync = _create_in_sync_tracker(config, following, lease)
    standby = _create_standby(config, mode, following, lease, in_sync) if parts else None
    pause_guard = PauseGuard(member, lease)
    return _Services(
        listener=config.listener,
        ended=ended,
        member=member,
        following=following,
        litefs_parts=parts,
        relay=relay,
        far_nodes=far_nodes,
        lease=lease,
        api=api,
        in_sync=in_sync,
        standby=standby,
        pause_guard=pause_guard,
        heartbeat=Heartbeat(node_file, member, pause_guard, has_ended=ended.done),
    )


def _create_litefs_parts(
    config: LeaseProcessConfig,
    options: LeaseProcessOptions,
    member: LocalMember,
    node_file: NodeFileLeaseWriter,
    following: Following,
    spool: Spool,
) -> _LiteFSParts | None:
    litefs = following.litefs
    if litefs is None:
        return None
    incoming = PendingTransactions(node_file.set_waiting_since, Source.RELAY)
    keeper = Safekeeper(spool, following.read_positions, incoming.has_applied, following.saver.followed_grant)
    receipts = ReceiptSender(member, incoming, keeper)
    return _LiteFSParts(
        receipts=receipts,
        events=OwnEvents(incoming, litefs.base_url, litefs.positions),
        lock_need=LockNeed(member, receipts, litefs, config.run_path, priority=options.priority),
    )


def _create_relay(
    config: LeaseProcessConfig,
    options: LeaseProcessOptions,
    member: LocalMember,
    following: Following,
    receipts: ReceiptSender | None,
) -> Relay:
    litefs = urlsplit(config.litefs_url or "")
    return Relay(
        config.identity,
        config.nodes,
        litefs=(litefs.hostname or "", litefs.port or 0),
        control=config.run_path / CONTROL,
        holds=following.try_to_replicate_from,
        serve_raft=member.connections.serve,
        services={
            TUNNEL: partial(serve_tunnel, options.application, options.https_identity),
            LAST_TRANSACTIONS: partial(
                last_transactions.serve, config.data_path, lambda: following.history, following.saver.last_followed
            ),
        },
        observe=receipts.observe_connection if receipts else None,
    )


def _create_lease(
    config: LeaseProcessConfig,
    member: LocalMember,
    node_file: NodeFileLeaseWriter,
    following: Following,
    spool: Spool,
    receipts: ReceiptSender | None,
    relay: Relay,
) -> LeaseService:
    litefs_url = config.litefs_url or ""
    readers_file = ReadersFile(config.run_path)
    connect = partial(relay.spares.take, protocol=LAST_TRANSACTIONS)
    candidacy = Candidacy(
        member,
        read_positions=following.read_positions,
        is_incomplete=following.is_incomplete,
        is_stopping=node_file.is_stopping,
        receipts=receipts,
        replay=partial(replay, spool, litefs_url, readers_file),
        fetch=partial(last_transactions.fetch, connect, litefs_url, readers_file, following.saver.last_followed),
    )
    return LeaseService(
        member,
        candidacy,
        read_last=partial(last_positions, config.data_path),
        store_start=following.saver.store_own_start,
        publish_deadline=node_file.set_deadline,
        cut_replication=relay.cut,
    )


def _create_in_sync_tracker(config: LeaseProcessConfig, following: Following, lease: LeaseService) -> InSyncTracker:
    return InSyncTracker(
        lease.member,
        config.urls,
        directory=config.directory,
        data_path=config.data_path,
        read_positions=following.read_candidate_positions,
        is_primary=lambda: lease.local_lease is not None,
        update=lease.update_in_sync,
        reserved=[OWN_START],
    )


def _create_standby(
    config: LeaseProcessConfig, mode: SynchronousMode, following: Following, lease: LeaseService, in_sync: InSyncTracker
) -> Standby | None:
    """Create the file in which commits look for confirmations. Without SYNCHRONOUS_MODE, return None."""
    file = ReceivedFileWriter(config.run_path)
    if not mode:
        file.begin(0)  # no commit waits
        return None
    others = set(config.urls) - {config.name}
    return Standby(
        lease.member,
        Confirmations(lease.member, others, file, is_strict=mode == "strict", records=lease.possible_records),
        update=lease.update_in_sync,
        read_positions=following.read_positions,
        lag=in_sync.lag,
    )


@dataclass(eq=False, kw_only=True)
class _Services:
    """Runs the parts of the process, and passes events between them. Used in the event loop."""

    listener: int  # the descriptor of the socket of Consul's API
    ended: asyncio.Future[None]  # done once the process has to end; it has the error, if any
    member: LocalMember
    following: Following
    litefs_parts: _LiteFSParts | None  # None on a witness
    relay: Relay
    far_nodes: FarNodes
    lease: LeaseService
    api: ConsulApi
    in_sync: InSyncTracker
    standby: Standby | None  # None on a witness, and without SYNCHRONOUS_MODE
    pause_guard: PauseGuard
    heartbeat: Heartbeat

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._tasks = BackgroundTasks()
        self._connect()

    def _connect(self) -> None:
        """Set the callbacks to parts that were created later than their callers. Nothing calls them before `run`."""
        self.member.on_change = partial(call_in_loop, self._loop, self._on_change)
        self.member.after_step = self.heartbeat.beat_if_due
        self.heartbeat.after_beat = self._after_beat
        self.lease.on_grant = self._on_grant
        if standby := self.standby:
            self.member.connections.handlers[MESSAGE] = standby.on_message
            self.lease.read_confirmed = lambda: standby.confirmations.confirmed
            self.in_sync.on_report = standby.on_change

    async def run(self) -> int:
        """Run all parts until a signal arrives, or one of them fails. Return the exit status."""
        if self.litefs_parts is not None:
            self.litefs_parts.events.start()
        for number in (signal.SIGTERM, signal.SIGINT):
            self._loop.add_signal_handler(number, self._end)
        on_task_error(self._end)
        self._loop.set_default_executor(ThreadPoolExecutor(_MAX_THREADS))
        async with AsyncExitStack() as stack:
            await self.relay.start()
            stack.push_async_callback(self.relay.close)
            self._start(stack, self.member.connections.run(self.relay.connect_raft))
            self._start(stack, serve_http(socket.socket(fileno=self.listener), self.api.handle))
            self._start(stack, self.member.run())
            self._start(stack, self.in_sync.run())
            self._start(stack, self.in_sync.keep_storing())
            stack.callback(self.far_nodes.close_tunnel)
            if self.standby is not None:
                self._start(stack, self.standby.run())
            if self.litefs_parts is not None:
                self._start(stack, self.following.activate(self.lease.wait_until_current))
                self.litefs_parts.lock_need.start()
            self.heartbeat.start()
            await asyncio.wait([self.ended])
            if not self.ended.exception():
                await hand_over_leadership(self.member)
        if error := self.ended.exception():
            logger.error("%s", error, exc_info=None if isinstance(error, LiteFSError) else error)
            return EXIT_RESTART
        return 0

    def _start(self, stack: AsyncExitStack, work: Coroutine[Any, Any, None]) -> None:
        """Start a task that `stack` cancels. An error in the task ends the process."""
        stack.callback(self._tasks.start(work).cancel)

    def _end(self, error: BaseException | None = None) -> None:
        if self.ended.done():
            return
        if error is None:
            self.ended.set_result(None)
        else:
            self.ended.set_exception(error)

    def _on_change(self) -> None:
        """Pass on a change of the replicated state or of the peers. The order matters only where it is commented."""
        # First: this ends a lost grant, and clears its deadline, before another part lets a commit return.
        self.lease.on_change()
        if self.standby is not None:
            self.standby.on_change()
        if self.litefs_parts is not None:
            self.litefs_parts.receipts.on_change()
        self.in_sync.on_change()
        # The guard comes before the heartbeat, which publishes its decision.
        self.pause_guard.on_change()
        self.heartbeat.publish_role()
        if self.litefs_parts is not None:
            self.litefs_parts.lock_need.update()
        self.following.on_change()

    def _on_grant(self, grant: int) -> None:
        if self.litefs_parts is not None:
            self.litefs_parts.events.set_primary(grant != 0)
        if self.standby is not None:
            self.standby.begin(grant)

    def _after_beat(self) -> None:
        """Update the parts whose inputs can change without `_on_change`: distances, and the passing of time."""
        if self.litefs_parts is not None:
            self.far_nodes.stay_connected(self.member.layout, self.member.holder)
            self.litefs_parts.lock_need.update()
