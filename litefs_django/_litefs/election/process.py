"""The lease process: Raft, Consul's API and the relay in one event loop. It ends if one of them fails."""

from __future__ import annotations

import asyncio
import logging
import signal
import socket
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from litefs_django._litefs.config.settings import SynchronousMode
from litefs_django._litefs.databases.positions import Position
from litefs_django._litefs.databases.transaction_files import last_positions
from litefs_django._litefs.election.candidacy import Candidacy
from litefs_django._litefs.election.consul_api import ConsulApi
from litefs_django._litefs.election.http_server import serve_http
from litefs_django._litefs.election.lease import LeaseService
from litefs_django._litefs.election.pause_guard import PauseGuard
from litefs_django._litefs.election.process_config import LeaseProcessConfig, LeaseProcessOptions
from litefs_django._litefs.errors import LiteFSApiError, LiteFSError
from litefs_django._litefs.peers.control import NAME as CONTROL
from litefs_django._litefs.peers.identity import LAST_TRANSACTIONS, TUNNEL
from litefs_django._litefs.peers.litefs_api import LiteFSClient
from litefs_django._litefs.peers.peers import Peers
from litefs_django._litefs.raft.in_sync_tracker import InSyncTracker
from litefs_django._litefs.raft.local_member import LocalMember
from litefs_django._litefs.raft.proposals import hand_over_leadership
from litefs_django._litefs.raft.rules.layout import FAR
from litefs_django._litefs.raft.rules.timing import VoteReason
from litefs_django._litefs.replication import last_transactions
from litefs_django._litefs.replication.events import OwnEvents
from litefs_django._litefs.replication.lock_watch import LockWatch, Need
from litefs_django._litefs.replication.pending_transactions import PendingTransactions, Source
from litefs_django._litefs.replication.relay import Relay
from litefs_django._litefs.replication.tunnel import TunnelEntrance, serve_tunnel
from litefs_django._litefs.replication.unreplicated_saver import OWN_START, UnreplicatedSaver
from litefs_django._litefs.synchronous.confirmations import Confirmations
from litefs_django._litefs.synchronous.receipts import MESSAGE, ReceiptSender
from litefs_django._litefs.synchronous.received_file import ReceivedFileWriter
from litefs_django._litefs.synchronous.replay import replay
from litefs_django._litefs.synchronous.safekeeping import Safekeeper
from litefs_django._litefs.synchronous.spool import Spool
from litefs_django._litefs.synchronous.standby import Standby
from litefs_django._litefs.system.async_tasks import BackgroundTasks, on_task_error
from litefs_django._litefs.system.log_format import LevelFormatter
from litefs_django._litefs.system.node_file import LEASE_HEARTBEAT, NodeFileLeaseWriter
from litefs_django._litefs.system.priority import add_niceness
from litefs_django._litefs.system.readers_file import ReadersFile

logger = logging.getLogger(__name__)

# Exit status after a failure that a restart may repair.
EXIT_RESTART = 3
# Seconds for this node's LiteFS to return its positions, without which it cannot become the primary. It may be busy.
_POSITIONS_TIMEOUT = 0.3
# Open connections to a far primary, for that many forwarded requests at the same time.
_SPARES_TO_PRIMARY = 6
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
        return await _Services(config, options, synchronous_mode).run()

    try:
        return asyncio.run(run_services())
    except LiteFSError as error:
        logger.error(str(error))
        return 1


class _Services:
    """All parts of the process, connected. Constructed and used in the event loop."""

    def __init__(
        self, config: LeaseProcessConfig, options: LeaseProcessOptions, synchronous_mode: SynchronousMode
    ) -> None:
        self._config = config
        self._options = options
        self._loop = asyncio.get_running_loop()
        self._ended: asyncio.Future[None] = self._loop.create_future()
        self._tasks = BackgroundTasks()
        self._next_beat: asyncio.TimerHandle
        self._connected_for: object = None  # the last inputs of `_stay_connected_to_far_nodes`
        self._node_file = NodeFileLeaseWriter(config.run_path)
        self._litefs = LiteFSClient(config.litefs_url, timeout=_POSITIONS_TIMEOUT) if config.litefs_url else None
        self._member = LocalMember(
            config.name,
            config.nodes,
            ttl=config.ttl,
            directory=config.directory,
            is_bootstrap=config.is_bootstrap,
            is_synchronous=bool(synchronous_mode),
            priority=options.priority,
            on_change=lambda: self._call_in_loop(self._on_change),
            after_step=self._beat_early,
        )
        self._nodes = Peers(config.urls, config.identity)
        self._saver = UnreplicatedSaver(
            config.name, config.data_path, config.directory, self._nodes, self._publish_history
        )
        self._is_saver_active = False
        # The last grant whose holder has all transactions of this node; -1 while that is unknown.
        self._history = -1
        readers_file = ReadersFile(config.run_path)
        spool = Spool(config.directory)
        self._need = Need.ORDINARY
        # A witness has no LiteFS, and none of these parts.
        self._receipts: ReceiptSender | None = None
        self._own_events: OwnEvents | None = None
        self._lock_watch: LockWatch | None = None
        if self._litefs is not None:
            self._make_replica_parts(self._litefs, spool)
        self._relay = self._make_relay()
        self._tunnel = TunnelEntrance(config.run_path, partial(self._relay.spares.take, protocol=TUNNEL))
        connect = partial(self._relay.spares.take, protocol=LAST_TRANSACTIONS)
        litefs_url = config.litefs_url or ""
        candidacy = Candidacy(
            self._member,
            read_positions=self._read_positions,
            is_incomplete=self._is_incomplete,
            is_stopping=self._node_file.is_stopping,
            receipts=self._receipts,
            replay=partial(replay, spool, litefs_url, readers_file),
            fetch=partial(last_transactions.fetch, connect, litefs_url, readers_file, self._saver.last_followed),
        )
        self._lease = LeaseService(
            self._member,
            candidacy,
            read_last=lambda: last_positions(config.data_path),
            read_confirmed=lambda: self._standby.confirmations.confirmed if self._standby else None,
            store_start=self._saver.store_own_start,
            publish_deadline=self._publish_deadline,
            cut_replication=self._relay.cut,
        )
        self._api = ConsulApi(
            self._member,
            candidacy,
            self._lease,
            key=config.key,
            relays=self._relay.addresses,
            may_follow=self._try_to_follow,
        )
        self._pause_guard = PauseGuard(self._member, self._lease)
        self._standby = self._make_standby(synchronous_mode) if config.litefs_url else None
        self._in_sync = InSyncTracker(
            self._member,
            config.urls,
            directory=config.directory,
            data_path=config.data_path,
            read_positions=self._read_candidate_positions,
            is_primary=lambda: self._lease.local_lease is not None,
            update=self._lease.update_in_sync,
            reserved=[OWN_START],
            on_report=self._standby.on_change if self._standby else lambda: None,
        )

    def _make_relay(self) -> Relay:
        litefs = urlsplit(self._config.litefs_url or "")
        return Relay(
            self._config.identity,
            self._config.nodes,
            litefs=(litefs.hostname or "", litefs.port or 0),
            control=self._config.run_path / CONTROL,
            holds=self._try_to_replicate_from,
            serve_raft=self._member.connections.serve,
            services={
                TUNNEL: partial(serve_tunnel, self._options.application, self._options.https_identity),
                LAST_TRANSACTIONS: partial(
                    last_transactions.serve, self._config.data_path, lambda: self._history, self._saver.last_followed
                ),
            },
            observe=self._receipts.open_connection if self._receipts else None,
        )

    def _make_replica_parts(self, litefs: LiteFSClient, spool: Spool) -> None:
        """Create the parts that watch this node's LiteFS, and confirm the transactions that it receives."""

        def tell(is_waiting: bool) -> None:
            self._call_in_loop(partial(self._member.tell, waits_for_readers=is_waiting))

        incoming = PendingTransactions(self._node_file.set_waiting_since, Source.RELAY)
        keeper = Safekeeper(spool, self._read_positions, incoming.has_applied, self._saver.followed_grant)
        self._receipts = ReceiptSender(self._member, incoming, keeper)
        self._own_events = OwnEvents(incoming, litefs.base_url, litefs.positions)
        self._lock_watch = LockWatch(litefs, incoming, self._config.run_path, lambda: self._need, tell)

    def _make_standby(self, mode: SynchronousMode) -> Standby | None:
        """Create the file in which commits look for confirmations. Without SYNCHRONOUS_MODE, return None."""
        file = ReceivedFileWriter(self._config.run_path)
        if not mode:
            file.begin(0)  # no commit waits
            return None
        others = set(self._config.urls) - {self._config.name}
        standby = Standby(
            self._member,
            Confirmations(self._member, others, file, is_strict=mode == "strict", records=self._lease.possible_records),
            update=self._lease.update_in_sync,
            read_positions=self._read_positions,
            # The tracker does not exist yet.
            lag=lambda name: self._in_sync.lag(name),
        )
        self._member.connections.handlers[MESSAGE] = standby.on_message
        return standby

    async def run(self) -> int:
        """Run all parts until a signal arrives, or one of them fails. Return the exit status."""
        if self._own_events is not None:
            self._own_events.start()
        for number in (signal.SIGTERM, signal.SIGINT):
            self._loop.add_signal_handler(number, self._end)
        on_task_error(self._end)
        self._loop.set_default_executor(ThreadPoolExecutor(_MAX_THREADS))
        async with AsyncExitStack() as stack:
            await self._relay.start()
            stack.push_async_callback(self._relay.close)
            self._start(stack, self._member.connections.run(self._relay.connect_raft))
            self._start(stack, serve_http(socket.socket(fileno=self._config.listener), self._api.handle))
            self._start(stack, self._member.run())
            self._start(stack, self._in_sync.run())
            self._start(stack, self._in_sync.keep_storing())
            stack.callback(self._tunnel.lead_to, None)
            if self._standby is not None:
                self._start(stack, self._standby.run())
            if self._litefs is not None:
                self._start(stack, self._activate_saver())
            if self._lock_watch is not None:
                self._lock_watch.start()
            # Beat even if a task has failed: the supervisor restarts this process only after a heartbeat.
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

    def _call_in_loop(self, callback: Callable[[], object]) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(callback)

    def _end(self, error: BaseException | None = None) -> None:
        if self._ended.done():
            return
        if error is None:
            self._ended.set_result(None)
        else:
            self._ended.set_exception(error)

    def _beat(self) -> None:
        """Update the node file, now and every LEASE_HEARTBEAT seconds until the process has to end."""
        self._next_beat = self._loop.call_later(LEASE_HEARTBEAT, self._beat_early)
        self._node_file.beat()
        self._node_file.set_confirmed(self._pause_guard.is_confirmed)
        # Also without a change of the state: without a majority the lease expires, and nothing is applied.
        self._node_file.set_holder(self._member.holder)
        self._node_file.set_voting(self._member.is_voting or self._has_no_vote_to_await())
        if self._litefs is not None:
            self._stay_connected_to_far_nodes()
        self._update_need()

    def _has_no_vote_to_await(self) -> bool:
        """Return True if readiness must not depend on a vote. A lone member votes as soon as another one connects."""
        member = self._member
        if not member.is_member:
            return True
        return not member.peers and member.membership.vote_status().reason is VoteReason.NOT_CONNECTED

    def _update_need(self) -> None:
        need = Need.URGENT if self._do_writes_wait() else Need.ORDINARY
        if need is not self._need and self._lock_watch is not None:
            self._need = need
            self._lock_watch.wake()

    def _do_writes_wait(self) -> bool:
        """Return True if the cluster's writes may be waiting for this node's LiteFS."""
        member = self._member
        holder = member.holder
        primary = member.peers.get(holder) if holder else None
        if primary is None:
            # A candidate applies what it has received while the lease of a silent primary expires. Without a
            # majority, no node can take over anyway.
            is_candidate = member.is_member and self._options.priority > 0
            return is_candidate and holder != member.name and member.raft_leader is not None
        if self._receipts is None:
            return False
        return member.name in (*primary.awaited, primary.successor) or self._receipts.do_commits_wait

    def _beat_early(self) -> None:
        """Update the node file if that is due soon. Raft has woken the process anyway, so this saves a wake-up."""
        if self._next_beat.when() < self._loop.time() + LEASE_HEARTBEAT / 3 and not self._ended.done():
            self._next_beat.cancel()
            self._beat()

    def _stay_connected_to_far_nodes(self) -> None:
        """Keep connections open for requests to a far primary, and for replication from the next one."""
        layout = self._member.layout
        holder = self._member.holder
        if (layout, holder) == self._connected_for:
            return
        self._connected_for = layout, holder
        far = [name for name in layout.candidates if layout.distance(self._config.name, name, 0.0) >= FAR]
        self._relay.spares.keep({name: _SPARES_TO_PRIMARY if name == holder else 1 for name in far})
        self._tunnel.lead_to(holder if holder in far else None)

    def _publish_deadline(self, deadline: float) -> None:
        lease = self._lease.local_lease
        if self._own_events is not None:
            self._own_events.set_primary(lease is not None)
        if self._standby is not None:
            self._standby.begin(lease.grant if lease else 0)
        self._node_file.set_deadline(deadline)

    def _publish_history(self, grant: int) -> None:
        self._history = grant
        self._node_file.set_history(grant)

    def _on_change(self) -> None:
        self._lease.on_change()
        if self._standby is not None:
            self._standby.on_change()
        if self._receipts is not None:
            self._receipts.on_change()
        self._in_sync.on_change()
        self._pause_guard.on_change()
        self._node_file.set_confirmed(self._pause_guard.is_confirmed)
        self._node_file.set_holder(self._member.holder)
        self._update_need()
        if self._is_saver_active:
            self._saver.on_change(self._member.state)

    async def _activate_saver(self) -> None:
        """Wait until the state is current: a new process first applies all past grants."""
        await self._lease.wait_until_current()
        self._is_saver_active = True
        self._saver.on_change(self._member.state)

    def _try_to_follow(self, holder: str) -> bool:
        """Return True if LiteFS can replicate from this node now. Otherwise, prepare for that."""
        if self._litefs is None:
            return True
        # If this node is the holder, its lease is about to be released or to expire.
        return holder in self._member.peers and self._try_to_replicate_from(holder)

    def _try_to_replicate_from(self, node: str) -> bool:
        lease = self._member.state.lease
        if lease is None or lease.node != node:
            return False
        if node == self._config.name:
            return True
        return self._saver.try_to_follow(lease.grant)

    def _is_incomplete(self) -> bool:
        """Return True if this node has not copied all databases yet. LiteFS reports a lag only after that."""
        if self._litefs is None or self._config.is_bootstrap or not self._saver.is_incomplete():
            return False
        try:
            return self._litefs.lag() is None
        except LiteFSApiError:
            return True

    def _read_candidate_positions(self, node: str) -> dict[str, Position] | None:
        try:
            return self._nodes.client(node, 1.0).candidate_positions()
        except (KeyError, LiteFSApiError):
            return None

    def _read_positions(self) -> dict[str, Position] | None:
        if self._litefs is None:
            return None
        try:
            return self._litefs.positions()
        except LiteFSApiError:
            return None
