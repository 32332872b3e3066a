"""Changes of primary that start on this node: on request, and before the node stops."""

import logging
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial

from litefs_django.cluster.peers.control import CATCH_UP_TIMEOUT, ask_node, ask_primary
from litefs_django.cluster.raft.rules.layout import Layout, is_clearly_less
from litefs_django.ipc.unfinished_tasks import Drain, are_jobs_held_back
from litefs_django.supervisor.commit_locks import CommitLocks
from litefs_django.supervisor.other_primary import is_primary
from litefs_django.supervisor.primary_change import HOW_TO_CHANGE_FIXED_PRIMARY
from litefs_django.supervisor.primary_change.decision import Defect, rank, why_not_promote
from litefs_django.supervisor.primary_change.survey import Survey
from litefs_django.supervisor.primary_change.switchover import REQUEST_TRIPS, Switchover, SwitchoverTimeouts
from litefs_django.supervisor.primary_change.view_wait import ViewWait
from litefs_django.supervisor.processes.on_primary import OnPrimaryCommands
from litefs_django.system.errors import LiteFSApiError, SupervisorError
from litefs_django.system.threads import call_for_each, run_in_thread
from litefs_django.system.waiting import wait_for

logger = logging.getLogger(__name__)

# Seconds.
_ANSWER_TIMEOUT = 1.0
_SURVEY_TIMEOUT = 2.0
_REQUEST_TIMEOUT = 4.0
_FOLLOW_TIMEOUT = 3.0
_RETRY_INTERVAL = 0.25
_TASK_INTERVAL = 0.05
_REPORT_INTERVAL = 10.0  # while work runs; less than PROMOTE_TIMEOUT
_KILL_TIMEOUT = 2.0  # until killed commands have ended
_SHORTEST_SURVEY = 0.25
_WRITES_WITH_DEFECT = 2.0  # for running writes, on a primary that cannot save them as it should
_HANDOVER_TIME = 3.0  # of the time that is left to step down; running writes get the rest

_SURVEY_SHARE = 0.25  # of the time that is left to step down; the rest is for the switchover


class SwitchoverCoordinator:
    """Runs one switchover at a time. The methods block: call them in a thread."""

    def __init__(self, survey: Survey, commit_locks: CommitLocks, commands: OnPrimaryCommands) -> None:
        self._config = survey.config
        self._survey = survey
        self._litefs = survey.litefs
        self._commit_locks = commit_locks
        self._commands = commands
        self._switchover_lock = threading.Lock()
        self.is_stopping = False  # True refuses requests, and cancels a switchover unless LiteFS is handing over

    def promote(
        self, name: str, report: Callable[[str], None], *, is_forwarded: bool, is_automatic: bool, catch_up: float
    ) -> str:
        """Make node `name` the primary. Return a message, or raise SupervisorError.

        Wait up to `catch_up` seconds for a node that lags. If another node is the primary, forward the request to its
        supervisor.

        `is_automatic` is for litefs_migrate only: it waives the checks of the node's server and clock, because a node
        migrates before its server starts. The request's key `migrates` cannot do that, because it is not forwarded.
        """
        this = self._config.name
        names = self._config.peers.urls
        if name not in names:
            raise SupervisorError(f'{name!r} is not one of LITEFS["NODES"]: {", ".join(sorted(names))}.')
        # After a change, LiteFS on a far node is the last to name the new primary.
        primary = wait_for(self._find_primary, _FOLLOW_TIMEOUT if self._config.is_elected else 0.0, _RETRY_INTERVAL)
        if primary == name and is_primary(self._config, name):
            return f"{name} is already the primary."
        if not self._config.is_elected:
            raise SupervisorError(HOW_TO_CHANGE_FIXED_PRIMARY.format(primary=primary or "the primary", name=name))
        if primary is None:
            raise SupervisorError("There is no primary now. litefs_status shows the reason.")
        if primary != this:
            if is_forwarded:
                raise SupervisorError(f'{this} is not the primary. Run "manage.py litefs_promote {name}" on {primary}.')
            return ask_primary(self._config.peers, primary, name, report, catch_up, is_automatic=is_automatic)
        if self.is_stopping:
            raise SupervisorError(f"{this} is stopping.")
        lease = self._litefs.lease_status()
        if lease is not None and name not in lease.members:
            raise SupervisorError(f"{name} is not a member. Run first: manage.py litefs_members --add {name}")
        if defects := self._find_obstacles(name, report, migrates=is_automatic):
            raise SupervisorError(f"{defects.describe(name)}. litefs_status has details. {this} is still the primary.")
        return self.switch_over(name, report, catch_up)

    def _find_obstacles(self, name: str, report: Callable[[str], None], *, migrates: bool) -> Defect:
        """Return the defects that keep a node from the role. Raise SupervisorError if its LiteFS does not answer."""
        timeouts = SwitchoverTimeouts().at_distance(self._distance(name))
        try:
            self._config.peers.client(name, timeouts.answer).info()
        except LiteFSApiError as error:
            raise SupervisorError(f"{error} {self._config.name} is still the primary.") from error
        if self._finds_damage(name, report):
            return Defect.DAMAGED
        self._survey.health.confirm_failing_servers()
        own, others = self._survey.ask([name], _REQUEST_TIMEOUT, asks_servers=False)
        return why_not_promote(others[name], own, migrates=migrates)

    def _finds_damage(self, name: str, report: Callable[[str], None]) -> bool:
        """Let the node check its databases: as the primary, it could replicate their damage."""
        try:
            return bool(ask_node(self._config.peers, name, "check", report, timeout=_REQUEST_TIMEOUT))
        except SupervisorError:
            # A node that is down fails the switchover itself.
            return False

    def announce(self, names: Iterable[str], defect: str) -> None:
        """Tell these nodes why this one leaves its role (history.py). Returns at once, and ignores errors."""
        ask = partial(ask_node, self._config.peers, timeout=_REQUEST_TIMEOUT, node=self._config.name, defect=defect)
        for name in names:
            run_in_thread(partial(ask, name, "leaving"))

    def switch_over(
        self, name: str, report: Callable[[str], None], catch_up: float = CATCH_UP_TIMEOUT, defect: Defect | None = None
    ) -> str:
        """Hand this primary's role to node `name`. Return a message, or raise SupervisorError.

        Only a `defect` of this node justifies interrupting a running write or task.

        Unlike `step_down`, this always releases the commit locks, because the node goes on serving. A stalled LiteFS
        could hand over after that, and lose a commit (Switchover.run). So an undecided LiteFS is killed first.
        """
        timeouts = SwitchoverTimeouts(catch_up=catch_up).at_distance(self._distance(name))
        if defect:
            # The views of a server that hangs will not finish.
            writes = 0.0 if defect & Defect.SERVER_FAILS else _WRITES_WITH_DEFECT
            timeouts = replace(timeouts, writes=writes, pages=0.0)
        with ExitStack() as stack:
            if not self._switchover_lock.acquire(blocking=False):
                raise SupervisorError("Another switchover is in progress.")
            stack.callback(self._switchover_lock.release)
            stack.callback(self._commands.resume)
            views = stack.enter_context(closing(ViewWait(self._config.run_path)))
            switchover = self._prepare(name, timeouts, report, lambda: self.is_stopping, views)
            switchover.may_interrupt = bool(defect)
            if not defect:
                # Nothing should wait for a change that cannot happen.
                switchover.wait_until_ready()
                # Before the tasks are held back, because a view may wait for one.
                self._let_finish(views.find_earlier, views, report)
            drain = stack.enter_context(closing(Drain(self._config.run_path)))
            if not defect:
                self._let_finish(drain.find_running, drain, report)
                self._let_finish(views.find_slow, views, report)
                self._let_finish(views.find_sockets, views, report)
            drain.hold_back_jobs()
            self._stop_commands(switchover)
            self._run_and_go_on(switchover)
        return f"{name} is the primary now."

    def _prepare(
        self,
        name: str,
        timeouts: SwitchoverTimeouts,
        report: Callable[[str], None],
        is_canceled: Callable[[], bool],
        views: ViewWait,
    ) -> Switchover:
        lease = self._litefs.lease
        return Switchover(self._config, name, self._commit_locks, timeouts, report, is_canceled, lease, views)

    def _run_and_go_on(self, switchover: Switchover) -> None:
        """Run the switchover, and let commits continue whatever its result."""
        try:
            switchover.run()
        finally:
            if switchover.is_undecided:
                logger.error("LiteFS has not handed over its lease, killing it")
                self._litefs.kill()
            self._commit_locks.release()

    def _let_finish(
        self, find_running: Callable[[], str], wait: Drain | ViewWait, report: Callable[[str], None]
    ) -> None:
        """Wait for running work, while the site serves. Raise SupervisorError to give up."""
        unchanged = f"{self._config.name} is still the primary."
        began = time.monotonic()
        # An idle worker counts as running for a moment, each time it looks for a task.
        next_report = began + _RETRY_INTERVAL
        while (running := find_running()) and self.is_fit_to_wait():
            if self.is_stopping:
                raise SupervisorError(f"Switchover canceled, this node is stopping. {unchanged}")
            if wait.is_late:
                seconds = time.monotonic() - began
                raise SupervisorError(f"Timed out after {seconds:.0f} s waiting for {running} to end. {unchanged}")
            if time.monotonic() >= next_report:
                next_report = time.monotonic() + _REPORT_INTERVAL
                report(f"waiting for {running} to end")
            time.sleep(_TASK_INTERVAL)

    def starts_jobs(self) -> bool:
        """Return True if this node is the primary, and no planned change holds cron jobs back."""
        if self.is_stopping or are_jobs_held_back(self._config.run_path):
            return False
        # Ask LiteFS last: a switchover may have just ended.
        return self._find_primary() == self._config.name

    def is_fit_to_wait(self) -> bool:
        """Return True if this node is the primary, and can serve the site until a task has ended. Does not block."""
        if not self._litefs.mount_report.is_primary:
            return False
        defects = self._survey.own_defects() | (self._survey.suspected & Defect.SERVER_FAILS)
        return not defects.is_serious

    def _stop_commands(self, switchover: Switchover) -> None:
        """Stop the --on-primary commands while they can still write. Raise SupervisorError if that fails."""
        if not self._config.on_primary:
            return
        switchover.wait_until_ready()
        self._commands.pause()
        switchover.report("waiting for the --on-primary commands to end")
        switchover.wait_while(
            lambda: "they are still running" if self._commands.are_running else "",
            self._config.command_timeout + _KILL_TIMEOUT,
            "the --on-primary commands to end",
        )

    def step_down(self, timeout: float, defect: str, views: ViewWait) -> None:
        """Make the best replica the primary before this node stops; as planned if `defect` is "".

        Try again if that fails, for instance because a node answers slowly. Raise SupervisorError after `timeout`
        seconds, unless LiteFS is already handing over, or if no node can become the primary.
        """
        deadline = time.monotonic() + timeout
        self.announce(self._config.others, defect)
        if not self._switchover_lock.acquire(timeout=timeout):
            raise SupervisorError("Timed out waiting for another switchover.")
        try:
            while not self._try_to_step_down(deadline, views):
                time.sleep(_RETRY_INTERVAL)
        finally:
            self._switchover_lock.release()

    def _try_to_step_down(self, deadline: float, views: ViewWait) -> bool:
        """Try one switchover. Return False if another attempt may succeed."""

        def is_late() -> bool:
            return time.monotonic() > deadline

        # Writes continue during the survey, unless the server has exited.
        limit = _SURVEY_SHARE * (deadline - time.monotonic()) if self._survey.health.app.is_serving else 0.0
        _, others = self.ask_members(max(_SHORTEST_SURVEY, limit))
        name = self.best_successor(rank(others))
        left = deadline - time.monotonic()
        timeouts = SwitchoverTimeouts().at_distance(self._distance(name))
        timeouts = replace(timeouts, catch_up=left, writes=max(0.0, left - _HANDOVER_TIME), arrive=left)
        switchover = self._prepare(name, timeouts, logger.info, is_late, views)
        switchover.may_interrupt = True
        try:
            switchover.run()
        except SupervisorError as error:
            if switchover.is_undecided or is_late():
                raise
            logger.warning(str(error))
            views.let_requests_through()
            return False
        finally:
            # While LiteFS may still hand over, it could lose a commit.
            if not switchover.is_undecided:
                self._commit_locks.release()
        logger.info("%s is the primary now", name)
        return True

    def ask_members(
        self, limit: float = _SURVEY_TIMEOUT, started_after: float | None = None
    ) -> tuple[Defect, dict[str, Defect]]:
        """Return `Survey.ask` for the connected members, in `limit` s plus their distance."""
        names = self._config.others
        timeout = min(limit, _SURVEY_TIMEOUT)
        if status := self._litefs.lease_status():
            names = [name for name in names if name in status.members and name in status.reachable]
            timeout += REQUEST_TRIPS * status.layout.farthest(self._config.name)
        return self._survey.ask(names, timeout, started_after=started_after)

    def _distance(self, name: str) -> float:
        status = self._litefs.lease_status()
        return status.layout.distance(self._config.name, name, 0.0) if status else 0.0

    def best_successor(self, groups: Iterable[Sequence[str]]) -> str:
        """Return a preferred replica, of these a near one, and of these the one with the most transactions.

        Use the first group in which a node can become the primary. Raise SupervisorError if there is none.
        """
        status = self._litefs.lease_status()
        layout = status.layout if status else Layout()
        successors = status.successors if status else []
        timeout = _ANSWER_TIMEOUT + REQUEST_TRIPS * layout.farthest(self._config.name)
        for names in groups:
            best = layout.best_primaries([name for name in names if name in successors])
            distances = {name: layout.distance(self._config.name, name) for name in best}
            near = [name for name in best if not is_clearly_less(min(distances.values()), distances[name])]
            rest = [name for name in names if name not in near]
            for group in (near, rest):
                if found := self._most_advanced(group, timeout):
                    return found
        raise SupervisorError("No other node can become the primary now.")

    def _most_advanced(self, names: Sequence[str], timeout: float) -> str | None:
        """Return the node with the most transactions; None if none of them can become the primary."""
        # Each node gets two requests.
        answers = call_for_each(names, partial(self._count_transactions, timeout=timeout), 2 * timeout)
        counts = {name: count for name, count in answers.items() if count is not None}
        return max(counts, key=lambda name: counts[name], default=None)

    def _count_transactions(self, name: str, timeout: float) -> int | None:
        """Return the sum of the TXIDs of all databases; None if the node cannot become the primary."""
        client = self._config.peers.client(name, timeout)
        try:
            info = client.info()
            if info.candidate and info.primary == self._config.name:
                return sum(position.txid for position in client.positions().values())
        except LiteFSApiError as error:
            if isinstance(error.__cause__, TimeoutError):
                # The node is busy, and may answer the next time. So it stays a candidate, but ranks last.
                return 0
        return None

    def _find_primary(self) -> str | None:
        """Return the primary according to this node's LiteFS; None while it knows of none."""
        this = self._config.name
        try:
            info = self._config.peers.client(this, _ANSWER_TIMEOUT).info()
        except LiteFSApiError as error:
            raise SupervisorError(f"LiteFS on this node does not answer. {error}") from error
        if info.is_primary:
            return this
        # A replica can still name itself as the primary.
        return None if info.primary == this else info.primary
