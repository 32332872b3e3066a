"""The loop that reads the results of the probes, lets `decide` choose, and acts."""

import logging
import time
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import replace

from litefs_django.cluster.raft.lease_status import LeaseStatus
from litefs_django.supervisor.primary_change.coordinator import SwitchoverCoordinator
from litefs_django.supervisor.primary_change.decision import URGENT, Defect, HandOver, Restart, Situation, decide
from litefs_django.supervisor.primary_change.preference import HandoverPause, Preference
from litefs_django.supervisor.primary_change.survey import Survey
from litefs_django.supervisor.processes.mount_watch import MountReport
from litefs_django.supervisor.watch import Probe, Watch
from litefs_django.supervisor.watches import activity
from litefs_django.system.errors import LiteFSError
from litefs_django.system.file_lock import is_migrating
from litefs_django.system.threads import run_in_thread

logger = logging.getLogger(__name__)

_SURVEY_INTERVAL = 2.0  # seconds
_RETRY = 1.0  # seconds between two switchovers


class Cycle(Watch):
    """Decides four times a second whether this node stays as it is, hands over the primary role, or restarts LiteFS.

    It never blocks: probes and switchovers have their own threads.
    """

    name = "cycle"
    interval = activity.INTERVAL

    def __init__(self, survey: Survey, switchovers: SwitchoverCoordinator) -> None:
        self._config = survey.config
        self._litefs = survey.litefs
        self._health = survey.health
        self._survey = survey
        self._switchovers = switchovers

        # The threads of the control socket set these, and `_record_role` resets the first. Each change
        # makes `_update_survey` ask the other nodes again.
        self.chosen_at: float | None = None  # when an admin chose this node, until it loses the role
        self.migrated_at: float | None = None  # nodes that have run since then lack this one's migrations

        # Only the cycle's thread changes these.
        self.waits: dict[str, float] = {}  # seconds until each better node may get the role
        self._switchover: Future[None] | None = None

        # `_hand_over` changes these, too, in the switchover's thread. No handover is decided while that runs.
        self._preference = Preference()
        self._pause = HandoverPause()
        self._next_switchover = 0.0
        self._logged: set[str] = set()  # the lines that were logged since the problem began

        # The probes are idle until `check` gives them an occasion, so none calls `wake` before the cycle has started.
        self._successor = Probe("successor-probe", self._health.has_successor, self.wake).start()
        self._databases = Probe("database-probe", self._health.check_databases, self.wake).start()
        self._cluster = Probe("cluster-probe", self._ask_cluster, self.wake, _SURVEY_INTERVAL).start()

    def keep_role(self) -> None:
        """Hand the role to no better node: an admin has chosen this one."""
        self.chosen_at = time.monotonic()

    def check(self) -> None:
        """Update the probes, take one snapshot, decide, and act.

        Invariant: a handover begins only on answers that the other nodes gave for this node's current defects, after
        the last handover had ended. `_update_survey` ensures that, and `decide` has the rules.
        """
        report = self._litefs.mount_report
        now = time.monotonic()
        own = self._survey.own_defects()
        self._record_role(report, own, now)
        cluster = self._update_survey(report, own, now)
        self._update_probes()
        facts = self._snapshot(report, cluster, now)

        decision = decide(facts)
        if isinstance(decision, Restart):
            self._litefs.suspend(decision.pause)
            self._log_once(decision.reason, logging.ERROR)
        elif isinstance(decision, HandOver):
            self._switchover = run_in_thread(lambda: self._hand_over(decision))
        elif decision.reason:
            self._log_once(decision.reason)
        elif not facts.own.is_serious and self._has_rested(_SURVEY_INTERVAL):
            # The problem has ended: a survey has had the time to find it again. Log the next one anew.
            self._logged.clear()

    def _has_rested(self, seconds: float = 0.0) -> bool:
        """Return True if no switchover is running, and the next one has been allowed for this long."""
        if self._switchover is not None and not self._switchover.done():
            return False
        return time.monotonic() > self._next_switchover + seconds

    def _record_role(self, report: MountReport, own: Defect, now: float) -> None:
        """Remember who has the role, and whether there is a defect, for the waits between handovers.

        An admin's choice ends with the role, but only a report from after the choice counts. Otherwise:

        1. MountWatch reads that this node is a replica.
        2. litefs_promote makes it the primary, and calls `keep_role`.
        3. This method gets the report of step 1, and forgets the choice.
        4. The node hands the role back to a preferred one.
        """
        primary = self._config.name if report.is_primary else report.primary
        if report.has_primary and primary:
            self._preference.observe_primary(primary, now)
            chosen_at = self.chosen_at
            if not report.is_primary and chosen_at is not None and report.time > chosen_at:
                self.chosen_at = None
        if own.is_serious or primary in self._health.failing_servers:
            self._pause.observe_defect(now)

    def _update_survey(self, report: MountReport, own: Defect, now: float) -> Situation:
        """Let `_ask_cluster` run while a switchover could begin. Return its last result, and update `waits`.

        The result is discarded when a value changes on which it depends, and by each handover. Otherwise:

        1. The server fails, and `_ask_cluster` begins to ask the other nodes.
        2. The server answers again.
        3. The result arrives, and still lists the defect.
        4. A healthy primary hands over its role.
        """
        config = self._config
        is_possible = report.is_primary and config.is_elected and config.others and not self._switchovers.is_stopping
        occasion = None
        if is_possible and self._has_rested():
            occasion = (own, self._survey.suspected, self.chosen_at, self.migrated_at)
        self._cluster.set_occasion(occasion)
        cluster = self._cluster.result or Situation(own=own)
        self.waits = self._preference.waits(cluster.better, now)
        return cluster

    def _update_probes(self) -> None:
        """Run the probes that decide on a restart of LiteFS, but only while there is a fault."""
        health = self._health
        health.update()
        self._successor.set_occasion(health.write_fault or health.disk.problem)
        # The slow check for damage matters only if LiteFS would have to restart without a successor.
        self._databases.set_occasion(health.write_fault if self._successor.result is False else None)

    def _snapshot(self, report: MountReport, cluster: Situation, now: float) -> Situation:
        """Return the result of the survey, completed with the facts about this node. Changes nothing."""
        health = self._health
        return replace(
            cluster,
            is_primary=report.is_primary,
            deadlocked_for=health.deadlocked_for,
            disk_fails=bool(health.disk.problem),
            write_fault=health.write_fault,
            stall=health.stall.fault or health.reads.fault,
            has_successor=self._successor.result,
            is_undamaged=self._databases.result,
            paused=self._uncertain if now < self._pause.until else Defect.NONE,
            better={name: reason for name, reason in cluster.better.items() if not self.waits[name]},
        )

    @property
    def _uncertain(self) -> Defect:
        """The defects that a successor may have, although it seems fit."""
        # Load moves with the role. But a server that has not answered since the last handover is not just busy.
        since = self._health.server.failing_since if self._health.server else None
        return Defect.NONE if since and since < self._pause.began else Defect.SERVER_FAILS

    def _ask_cluster(self) -> Situation:
        """Ask the other nodes if there may be a reason to hand over. Blocks."""
        lease = self._litefs.lease_status()
        better = {}
        if lease and self.chosen_at is None:
            better = _find_better_primaries(lease, self._config.name)
        has_defect = self._survey.own_defects().is_serious or self._survey.suspected
        if not has_defect and not better:
            return Situation()
        # A node that lacks this one's migrations is no better primary. But it may replace one with a defect.
        own, others = self._switchovers.ask_members(started_after=None if has_defect else self.migrated_at)
        fit = {name: reason for name, reason in better.items() if others.get(name) == Defect.NONE}
        if has_defect and self.migrated_at is not None:
            # These answers do not show which nodes lack the migrations.
            fit = {}
        return Situation(own=own, others=others, better=fit)

    def _avoid_last_primary(self, groups: Sequence[Sequence[str]]) -> Sequence[Sequence[str]]:
        """Try each group first without a node that has recently lost the role: it may have the same defect."""
        last_primary = self._preference.previous
        if time.monotonic() >= self._preference.changed_at + HandoverPause.COOL_DOWN:
            return groups
        ordered: list[Sequence[str]] = []
        for names in groups:
            ordered.append([name for name in names if name != last_primary])
            ordered.append(names)
        return ordered

    def _hand_over(self, decision: HandOver) -> None:
        """Run the switchover, and log its result. Blocks."""
        groups = self._avoid_last_primary(decision.successors)
        is_urgent = bool(decision.defect & URGENT)
        try:
            if not is_urgent and is_migrating(self._config.run_path, self._config.databases):
                return
            name = self._switchovers.best_successor(groups)
            self._log_once(f"{decision.reason}, making {name} the primary")
            if decision.defect:
                self._switchovers.announce([name], decision.reason)
            result = self._switchovers.switch_over(name, self._log_once, defect=decision.defect)
            logger.warning(result)
            self._logged.clear()
            if decision.defect & self._uncertain:
                self._pause.count_handover(time.monotonic())
        except Exception as error:
            reason = error if isinstance(error, LiteFSError) else repr(error)
            self._log_once(f"{decision.reason}, still the primary: {reason}")
            if not decision.defect:
                # Without a defect, the only successor is a better node. It now has to wait for longer.
                better_node = decision.successors[0][0]
                self._preference.count_loss(better_node, time.monotonic())
        finally:
            self._next_switchover = time.monotonic() + _RETRY

    def _log_once(self, text: str, level: int = logging.WARNING) -> None:
        if text not in self._logged:
            self._logged.add(text)
            logger.log(level, text)


def _find_better_primaries(lease: LeaseStatus, primary: str) -> dict[str, str]:
    """Return the nodes that would be a better primary, the best one first, each with the reason."""
    layout = lease.layout
    better = {}
    for name in sorted(lease.successors, key=lambda name: (-layout.priority(name), layout.write_time(name))):
        if not layout.prefers(name, primary):
            continue
        if layout.priority(name) > layout.priority(primary):
            better[name] = f"{name} has a higher PRIORITY"
        else:
            better[name] = f"writes are faster with {name}"
    return better
