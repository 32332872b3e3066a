"""Planned change of primary without losing acknowledged transactions.

LiteFS loses a commit that is in flight when it hands over its lease, and exits (99). So this takes the commit locks of
all databases, and waits until the other node has everything, before LiteFS hands over. It uses only the HTTP APIs, with
timeouts: reading the mount of a LiteFS that hangs would block, with the commit locks held.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property

from litefs_django.cluster.peers.control import CATCH_UP_TIMEOUT
from litefs_django.cluster.standby.received_file import ReceivedFile, ReceivedFileWriter
from litefs_django.ipc.node_file import boottime_ns
from litefs_django.ipc.readers_file import LONG_READ, ReadersFile
from litefs_django.ipc.unfinished_requests import Gate, Kind
from litefs_django.litefs.api import LiteFSClient, NodeInfo
from litefs_django.litefs.positions import Position
from litefs_django.supervisor.commit_locks import CommitLocks
from litefs_django.supervisor.primary_change.view_wait import ViewWait
from litefs_django.supervisor.processes.lease_process import LeaseProcess
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.system.errors import LiteFSApiError, SupervisorError
from litefs_django.system.waiting import wait_for

REQUEST_TRIPS = 3  # round trips of a request to another node: TCP, TLS and HTTP

_POLL_INTERVAL = 0.002
_VIEW_INTERVAL = 0.01
_ACKNOWLEDGEMENT_TIMEOUT = 0.5
_REPORT_INTERVAL = 1.0
_SHORTEST_WAIT_FOR_PAGES = 1.0  # seconds, if the writes have used up the time
_SEE_STATUS = "Run litefs_status to see which node is the primary."


@dataclass(frozen=True, slots=True, kw_only=True)
class SwitchoverTimeouts:
    """Seconds per step. Commits are blocked from `commit_locks` on."""

    answer: float = 1.0
    connect: float = 3.0
    catch_up: float = CATCH_UP_TIMEOUT
    # How long running writes may take to end. New writes wait, and give up after FORWARDING_TIMEOUT.
    writes: float = 15.0
    # The part of `writes` that each step may spend on other work, such as pages and threads.
    pages: float = 10.0
    commit_locks: float = 1.0
    requests: float = 2.0
    rest: float = 1.5 + LONG_READ
    # LiteFS first renews its lease, then takes up to 5 s (store.go, processHandoff).
    leave: float = 6.0
    arrive: float = 2.0 + LONG_READ
    delay: float = 0.25  # of replication, with which the target counts as nearly caught up

    def at_distance(self, distance: float) -> SwitchoverTimeouts:
        """Return longer timeouts for a far target. `distance` is the round trip in seconds."""
        extra = 2 * REQUEST_TRIPS * distance
        return replace(
            self,
            answer=self.answer + extra,
            connect=self.connect + extra,
            rest=self.rest + extra,
            arrive=self.arrive + extra,
            delay=self.delay + extra,
        )


@dataclass(eq=False)
class Switchover:
    """One attempt to hand the role to the node `target`. It blocks, so run it in a thread.

    `report` receives progress messages. `is_canceled` is checked until LiteFS hands over.
    With `may_interrupt`, it goes on if writes are still running after their timeout. Otherwise, it gives up then.
    The caller must close `views` and release the commit locks; while `is_undecided`, LiteFS may still hand over.
    """

    config: SupervisorConfig
    target: str
    commit_locks: CommitLocks
    timeouts: SwitchoverTimeouts
    report: Callable[[str], None]
    is_canceled: Callable[[], bool]
    lease: LeaseProcess
    views: ViewWait
    may_interrupt: bool = False
    is_undecided: bool = field(default=False, init=False)
    _was_ready: bool = field(default=False, init=False)

    @cached_property
    def _readers_file(self) -> ReadersFile:
        return ReadersFile(self.config.run_path)

    @property
    def _unchanged(self) -> str:
        return f"{self.config.name} is still the primary."

    def wait_until_ready(self) -> None:
        """Return when the target can become the primary. Change nothing. Raise SupervisorError if it cannot."""
        if not self._was_ready:
            self.report(f"waiting for {self.target} to catch up")
        self._wait_until_connected()
        self._wait_until_nearly_caught_up()
        self._was_ready = True

    def run(self) -> None:
        """Return when the target is the primary. Raise SupervisorError with the reason and the resulting state.

        Invariant: LiteFS hands over only while commits are blocked, and after the target has each of them. Otherwise:

        1. The target has caught up.
        2. A request commits, and is acknowledged.
        3. LiteFS hands over before it has sent that transaction.
        4. The target continues without it, and this node takes over the target's data.

        So the caller keeps the locks until this returns: LiteFS hands over some time after it was asked to.
        """
        self.wait_until_ready()
        node_id = self._info(self.target).node_id
        self._let_views_finish()
        self._change_role(node_id, self.views.gate)

    def _let_views_finish(self) -> None:
        """Hold new views back, and wait for the running ones, and for what they have left running."""
        views = self.views
        deadline = time.monotonic() + self.timeouts.writes
        self._give_time(views.find_slow, _seconds_until(deadline) - _SHORTEST_WAIT_FOR_PAGES)
        self._give_time(views.find_sockets, _seconds_until(deadline))
        self._give_time(views.find_last, max(_seconds_until(deadline), _SHORTEST_WAIT_FOR_PAGES))
        # A page can finish its read on a former primary, unless the next primary's writes wait for that node.
        if self.timeouts.pages and self._has_long_read(views.gate) and self._would_be_only_standby():
            goal = "pages with a long read to end"
            self._wait_for_views(lambda: self._has_long_read(views.gate), _seconds_until(deadline), goal)
        self._wait_for_writes(views.gate, _seconds_until(deadline))
        self._check_canceled()
        if unfinished := views.name_unfinished():
            self.report(f"no longer waiting for {unfinished}, which can only read from now on")

    def _give_time(self, find_running: Callable[[], str], timeout: float) -> None:
        """Wait for work that may write at its end. Go on after the timeout, because it may also never end."""
        wait_for(lambda: not find_running() or self.is_canceled(), min(timeout, self.timeouts.pages), _VIEW_INTERVAL)

    def _would_be_only_standby(self) -> bool:
        """Return True unless a third node with data follows this one, and could be the target's standby."""
        peers = self.config.peers
        for name in peers.urls.keys() - {self.config.name, self.target}:
            info = peers.find_info(name, self.timeouts.answer)
            if info is not None and info.candidate and info.primary == self.config.name:
                return False
        return True

    def _has_long_read(self, gate: Gate) -> bool:
        """Return True while a page runs, and a process reports a long read."""
        return gate.has_running(Kind.PAGE) and self._readers_file.futile_until > boottime_ns()

    def _wait_for_writes(self, gate: Gate, timeout: float) -> None:
        self._wait_for_views(lambda: gate.has_running(Kind.WRITE), timeout, "requests that write to end")

    def _wait_for_views(self, is_running: Callable[[], bool], timeout: float, goal: str) -> None:
        try:
            self.wait_while(lambda: "one is still running" if is_running() else "", timeout, goal)
        except SupervisorError:
            if not self.may_interrupt:
                raise

    def _change_role(self, node_id: str, gate: Gate) -> None:
        # New reads on the target then wait at once, so that its LiteFS gets its lock.
        self.lease.name_successor(self.target)
        self._block_commits(gate)
        self._wait_until_caught_up()
        with self._complete_grant():
            self._hand_off(node_id)
            self._wait_until_replica()
        self._wait_until_primary()

    def _block_commits(self, gate: Gate) -> None:
        """Take the commit locks while no request has saved a part of its changes, if there is such a moment."""
        deadline = time.monotonic() + self.timeouts.requests
        has_waited = False
        while True:
            missing = self.commit_locks.take(self.timeouts.commit_locks)
            if missing:
                raise SupervisorError(f"Timed out waiting for a commit on {', '.join(missing)}. {self._unchanged}")
            if time.monotonic() > deadline or not gate.has_running(Kind.PARTLY_SAVED):
                return
            self.commit_locks.release()
            if not has_waited:
                has_waited = True
                self.report("waiting for requests that have saved a part of their changes")
            time.sleep(_POLL_INTERVAL)

    def _wait_until_connected(self) -> None:
        own = self._info(self.config.name)
        if not own.is_primary:
            raise SupervisorError(f"{self.config.name} is no longer the primary.")

        def problem() -> str:
            info = self._info(self.target)
            self._check_target(info, own.cluster_id)
            return "" if info.primary == self.config.name else f"it follows {info.primary or 'no node'}"

        self.wait_while(problem, self.timeouts.connect, f"{self.target} to follow {self.config.name}")

    def _check_target(self, info: NodeInfo, cluster_id: str | None) -> None:
        """Raise SupervisorError for problems that waiting does not solve."""
        if info.cluster_id not in (None, cluster_id):
            problem = f"belongs to another cluster ({info.cluster_id} instead of {cluster_id})"
        elif info.is_primary:
            problem = "is a primary too. Run litefs_status to see the state of the cluster"
        elif not info.candidate:
            problem = 'cannot become the primary: its LITEFS["LITEFS_YML"] has "lease": {"candidate": False}'
        else:
            return
        raise SupervisorError(f"{self.target} {problem}. {self._unchanged}")

    def _wait_until_nearly_caught_up(self) -> None:
        """Measure how long current transactions take to reach the target. Commits continue."""
        positions = self._positions(self.config.name)
        start = time.monotonic()

        def problem() -> str:
            nonlocal positions, start
            if gap := _describe_gap(positions, self._positions(self.target)):
                return gap
            delay = time.monotonic() - start
            positions = self._positions(self.config.name)
            start = time.monotonic()
            return "" if delay < self.timeouts.delay else f"replication is {delay:.1f} s behind"

        self.wait_while(problem, self.timeouts.catch_up, f"{self.target} to catch up")

    def _wait_until_caught_up(self) -> None:
        positions = self._positions(self.config.name)
        self.wait_while(
            lambda: _describe_gap(positions, self._positions(self.target)),
            self.timeouts.rest,
            f"{self.target} to receive the last transactions",
        )

    @contextmanager
    def _complete_grant(self) -> Iterator[None]:
        """Let the last commits return, and the queries that may have read them (SYNCHRONOUS_MODE).

        Mark the grant as complete: once the lease is gone, only this flag shows that another node has the commits.
        """
        if not self._wait_for_acknowledgements():
            yield
            return
        received = ReceivedFileWriter(self.config.run_path)
        received.set_complete(True)
        try:
            yield
        except BaseException:
            # The handoff has failed, so commits may continue.
            received.set_complete(False)
            raise

    def _wait_for_acknowledgements(self) -> bool:
        """Return True once the standbys have confirmed all commits; False after a timeout, or if none has to."""
        received = ReceivedFile(self.config.run_path)
        deadline = time.monotonic() + _ACKNOWLEDGEMENT_TIMEOUT
        positions = self._positions(self.config.name)
        while received.grant() and time.monotonic() < deadline:
            if all(received.has_received(name, position.txid) for name, position in positions.items()):
                return True
            time.sleep(_POLL_INTERVAL)
        return False

    def _hand_off(self, node_id: str) -> None:
        self._check_canceled()
        self.report(f"handing the lease to {self.target}")
        self.is_undecided = True
        try:
            self.config.peers.client(self.config.name, self.timeouts.answer).hand_off(node_id)
        except LiteFSApiError as error:
            # Without a status, LiteFS may have received the request.
            if error.status is not None:
                self.is_undecided = False
                raise SupervisorError(f"LiteFS refused to hand over its lease. {error} {self._unchanged}") from error

    def _wait_until_replica(self) -> None:
        this = self.config.name
        info = self._wait_for_role(this, self.timeouts.leave, is_primary=False)
        if info is None or info.is_primary:
            raise SupervisorError(
                f"LiteFS on {this} did not hand over its lease within {self.timeouts.leave:g} s. {_SEE_STATUS}"
            )
        self.is_undecided = False

    def _wait_until_primary(self) -> None:
        info = self._wait_for_role(self.target, self.timeouts.arrive, is_primary=True)
        if info is None or not info.is_primary:
            state = "is not the primary yet" if info else "does not answer"
            raise SupervisorError(
                f"{self.config.name} handed over its lease, but {self.target} {state}. If it has failed, another "
                f"node takes over when the lease expires. {_SEE_STATUS}"
            )

    def _wait_for_role(self, name: str, timeout: float, *, is_primary: bool) -> NodeInfo | None:
        """Wait until a node reports this role. Return its last answer; None if it has not answered."""
        deadline = time.monotonic() + timeout
        while True:
            info = self.config.peers.find_info(name, self.timeouts.answer)
            has_role = info is not None and info.is_primary == is_primary
            if has_role or time.monotonic() > deadline:
                return info
            time.sleep(_POLL_INTERVAL)

    def wait_while(self, problem: Callable[[], str], timeout: float, goal: str) -> None:
        """Wait until `problem` returns "". Report the problem every second."""
        deadline = time.monotonic() + timeout
        next_report = time.monotonic() + _REPORT_INTERVAL
        while text := problem():
            self._check_canceled()
            now = time.monotonic()
            if now > deadline:
                raise SupervisorError(f"Timed out after {timeout:g} s waiting for {goal}: {text}. {self._unchanged}")
            if now >= next_report:
                next_report = now + _REPORT_INTERVAL
                self.report(f"waiting for {goal}: {text}")
            time.sleep(_POLL_INTERVAL)

    def _check_canceled(self) -> None:
        if self.is_canceled():
            raise SupervisorError(f"Switchover canceled, this node is stopping. {self._unchanged}")

    def _info(self, name: str) -> NodeInfo:
        return self._ask(name, LiteFSClient.info)

    def _positions(self, name: str) -> dict[str, Position]:
        return self._ask(name, LiteFSClient.positions)

    def _ask[T](self, name: str, request: Callable[[LiteFSClient], T]) -> T:
        try:
            return request(self.config.peers.client(name, self.timeouts.answer))
        except LiteFSApiError as error:
            if name == self.config.name:
                raise SupervisorError(f"LiteFS on this node does not answer. {error}") from error
            raise SupervisorError(f"{error} {self._unchanged}") from error


def _seconds_until(deadline: float) -> float:
    """Return the time that is left, rounded for messages."""
    return round(max(0.0, deadline - time.monotonic()), 1)


def _describe_gap(own: Mapping[str, Position], other: Mapping[str, Position]) -> str:
    """Return what the other node lacks; "" if it has everything."""
    gaps = []
    for name, position in sorted(own.items()):
        found = other.get(name)
        if found is None:
            gaps.append(f"{name} is missing")
        elif found.txid < position.txid:
            gaps.append(f"{name} is {position.txid - found.txid} transactions behind")
        elif found.txid == position.txid and found != position:
            gaps.append(f"{name} has another checksum")
    return ", ".join(gaps)
