"""Planned change of primary without losing acknowledged transactions.

LiteFS loses a commit that is in flight when it hands over its lease, and exits (99). So this takes the commit locks of
all databases, and waits until the other node has everything, before LiteFS hands over. It uses only the HTTP APIs, with
timeouts: reading the mount of a LiteFS that hangs would block, with the commit locks held.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import TypeVar

from litefs_django._litefs import unfinished_requests
from litefs_django._litefs.databases.positions import Position
from litefs_django._litefs.errors import LiteFSApiError, SupervisorError
from litefs_django._litefs.peers.control import CATCH_UP_TIMEOUT
from litefs_django._litefs.peers.litefs_api import LiteFSClient, NodeInfo
from litefs_django._litefs.supervisor.commit_locks import CommitLocks
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django._litefs.synchronous.received_file import ReceivedFile, ReceivedFileWriter
from litefs_django._litefs.system.readers_file import LONG_READ

T = TypeVar("T")

REQUEST_TRIPS = 3  # round trips of a request to another node: TCP, TLS and HTTP

_POLL_INTERVAL = 0.002
_ACKNOWLEDGEMENT_TIMEOUT = 0.5
_REPORT_INTERVAL = 1.0
_SEE_STATUS = "Run litefs_status to see which node is the primary."


@dataclass(frozen=True, slots=True, kw_only=True)
class SwitchoverTimeouts:
    """Seconds per step. Commits are blocked from `commit_locks` on."""

    answer: float = 1.0
    connect: float = 3.0
    catch_up: float = CATCH_UP_TIMEOUT
    commit_locks: float = 1.0
    requests: float = 2.0
    # Without Raft, new reads on the target begin to wait only after a second.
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


class Switchover:
    """One attempt. It blocks, so run it in a thread.

    `report` receives progress messages. `is_canceled` is checked until LiteFS hands over. `hurry` gets the target's
    name before commits are blocked. The caller must release the commit locks; while `is_undecided`, LiteFS may still
    hand over.
    """

    def __init__(
        self,
        config: SupervisorConfig,
        commit_locks: CommitLocks,
        timeouts: SwitchoverTimeouts,
        report: Callable[[str], None],
        is_canceled: Callable[[], bool],
        hurry: Callable[[str], None] = lambda name: None,
    ) -> None:
        self.is_undecided = False
        self._config = config
        self._commit_locks = commit_locks
        self._timeouts = timeouts
        self._report = report
        self._is_canceled = is_canceled
        self._hurry = hurry
        self._this = config.name
        self._unchanged = f"{config.name} is still the primary."

    def wait_until_ready(self, name: str) -> None:
        """Return when node `name` can become the primary. Change nothing. Raise SupervisorError if it cannot."""
        self._wait_until_connected(name)
        self._wait_until_nearly_caught_up(name)

    def to(self, name: str) -> None:
        """Return when node `name` is the primary. Raise SupervisorError with the reason and the resulting state."""
        self.wait_until_ready(name)
        node_id = self._info(name).node_id
        self._hurry(name)
        self._block_commits()
        self._wait_until_caught_up(name)
        with self._complete_grant():
            self._hand_off(name, node_id)
            self._wait_until_replica()
        self._wait_until_primary(name)

    def _block_commits(self) -> None:
        """Take the commit locks while no request has saved a part of its changes, if there is such a moment."""
        deadline = time.monotonic() + self._timeouts.requests
        has_waited = False
        while True:
            missing = self._commit_locks.take(self._timeouts.commit_locks)
            if missing:
                raise SupervisorError(f"Timed out waiting for a commit on {', '.join(missing)}. {self._unchanged}")
            if time.monotonic() > deadline or not unfinished_requests.exist(self._config.run_path):
                return
            self._commit_locks.release()
            if not has_waited:
                has_waited = True
                self._report("waiting for requests that have saved a part of their changes")
            time.sleep(_POLL_INTERVAL)

    def _wait_until_connected(self, name: str) -> None:
        self._report(f"waiting for {name} to catch up")
        own = self._info(self._this)
        if not own.is_primary:
            raise SupervisorError(f"{self._this} is no longer the primary.")

        def problem() -> str:
            info = self._info(name)
            self._check_target(name, info, own.cluster_id)
            return "" if info.primary == self._this else f"it follows {info.primary or 'no node'}"

        self.wait_while(problem, self._timeouts.connect, f"{name} to follow {self._this}")

    def _check_target(self, name: str, info: NodeInfo, cluster_id: str | None) -> None:
        """Raise SupervisorError for problems that waiting does not solve."""
        if info.cluster_id not in (None, cluster_id):
            problem = f"belongs to another cluster ({info.cluster_id} instead of {cluster_id})"
        elif info.is_primary:
            problem = "is a primary too. Run litefs_status to see the state of the cluster"
        elif not info.candidate:
            problem = 'cannot become the primary: its LITEFS["LITEFS_YML"] has "lease": {"candidate": False}'
        else:
            return
        raise SupervisorError(f"{name} {problem}. {self._unchanged}")

    def _wait_until_nearly_caught_up(self, name: str) -> None:
        """Measure how long current transactions take to reach the target. Commits continue."""
        positions = self._positions(self._this)
        start = time.monotonic()

        def problem() -> str:
            nonlocal positions, start
            if gap := _describe_gap(positions, self._positions(name)):
                return gap
            delay = time.monotonic() - start
            positions = self._positions(self._this)
            start = time.monotonic()
            return "" if delay < self._timeouts.delay else f"replication is {delay:.1f} s behind"

        self.wait_while(problem, self._timeouts.catch_up, f"{name} to catch up")

    def _wait_until_caught_up(self, name: str) -> None:
        positions = self._positions(self._this)
        self.wait_while(
            lambda: _describe_gap(positions, self._positions(name)),
            self._timeouts.rest,
            f"{name} to receive the last transactions",
        )

    @contextmanager
    def _complete_grant(self) -> Iterator[None]:
        """Let the last commits return, and the responses that may have read them (SYNCHRONOUS_MODE).

        Mark the grant as complete: once the lease is gone, only this mark shows that another node has the commits.
        """
        if not self._wait_for_acknowledgements():
            yield
            return
        received = ReceivedFileWriter(self._config.run_path)
        received.set_complete(True)
        try:
            yield
        except BaseException:
            # The handoff has failed, so commits may continue.
            received.set_complete(False)
            raise

    def _wait_for_acknowledgements(self) -> bool:
        """Return True once the standbys have confirmed all commits; False after a timeout, or if none has to."""
        if self._config.lease is None:
            return False
        received = ReceivedFile(self._config.run_path)
        deadline = time.monotonic() + _ACKNOWLEDGEMENT_TIMEOUT
        positions = self._positions(self._this)
        while received.grant() and time.monotonic() < deadline:
            if all(received.has_received(name, position.txid) for name, position in positions.items()):
                return True
            time.sleep(_POLL_INTERVAL)
        return False

    def _hand_off(self, name: str, node_id: str) -> None:
        self._check_canceled()
        self._report(f"handing the lease to {name}")
        self.is_undecided = True
        try:
            self._config.peers.client(self._this, self._timeouts.answer).hand_off(node_id)
        except LiteFSApiError as error:
            # Without a status, LiteFS may have received the request.
            if error.status is not None:
                self.is_undecided = False
                raise SupervisorError(f"LiteFS refused to hand over its lease. {error} {self._unchanged}") from error

    def _wait_until_replica(self) -> None:
        deadline = time.monotonic() + self._timeouts.leave
        while True:
            is_primary = self._is_primary(self._this)
            if is_primary is False:
                break
            if time.monotonic() > deadline:
                state = self._unchanged if is_primary else f"LiteFS on {self._this} does not answer."
                raise SupervisorError(
                    f"LiteFS did not hand over its lease within {self._timeouts.leave:g} s. {state} {_SEE_STATUS}"
                )
            time.sleep(_POLL_INTERVAL)
        self.is_undecided = False

    def _wait_until_primary(self, name: str) -> None:
        deadline = time.monotonic() + self._timeouts.arrive
        while True:
            is_primary = self._is_primary(name)
            if is_primary:
                return
            if time.monotonic() > deadline:
                state = "does not answer" if is_primary is None else "is not the primary yet"
                raise SupervisorError(
                    f"{self._this} handed over its lease, but {name} {state}. If it has failed, another "
                    f"node takes over when the lease expires. {_SEE_STATUS}"
                )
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
                self._report(f"waiting for {goal}: {text}")
            time.sleep(_POLL_INTERVAL)

    def _check_canceled(self) -> None:
        if self._is_canceled():
            raise SupervisorError(f"Switchover canceled, this node is stopping. {self._unchanged}")

    def _info(self, name: str) -> NodeInfo:
        return self._ask(name, LiteFSClient.info)

    def _positions(self, name: str) -> dict[str, Position]:
        return self._ask(name, LiteFSClient.positions)

    def _ask(self, name: str, request: Callable[[LiteFSClient], T]) -> T:
        try:
            return request(self._config.peers.client(name, self._timeouts.answer))
        except LiteFSApiError as error:
            if name == self._this:
                raise SupervisorError(f"LiteFS on this node does not answer. {error}") from error
            raise SupervisorError(f"{error} {self._unchanged}") from error

    def _is_primary(self, name: str) -> bool | None:
        """Return None if the node does not answer."""
        info = self._config.peers.find_info(name, self._timeouts.answer)
        return None if info is None else info.is_primary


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
