"""Finds the release that has served last, and the state of an interrupted operation (DESIGN.md, "The intent")."""

from dataclasses import replace
from typing import Any

from litefs_django.deploy.common.intent import Intent
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.facts import Facts
from litefs_django.deploy.rollout.switching import find_page_problem


class History:
    """The machines as a command has found them. `last` is the last operation, and releases are ids, or "".

    - `deployed`: the release of the last switch
    - `good`: the release that has served last; `before_good`: the one for its rollback
    - `others`: the releases that may have migrated since
    - `late`: the machines that have missed the last operation, if that is a finished rollback or restore
    """

    def __init__(self, cluster: Cluster, *, has_failed: bool = False) -> None:
        """Read the history. With `has_failed`, this command has seen the release of the last operation fail."""
        facts = cluster.newest.facts if cluster.newest else Facts()
        self._cluster = cluster
        last = cluster.intent or _intent_of_links(facts)
        self.last = last
        self.is_switched = facts.generation == last.generation  # True if any machine has its switch
        # A pinned machine may have received another release without a switch.
        if facts.last_served and not self.is_switched:
            self.deployed = facts.last_served
        else:
            self.deployed = facts.current
        self.is_rolling_back = last.action == "rollback" and not last.is_done
        self.is_removing = last.removes_machines and not self.is_switched
        # The pins come before the change of the data, and a switch after it.
        self.has_unsettled_data = last.changes_data and is_any_pinned(cluster) and not self.is_switched
        self.good, self.before_good, self.others = self._sort_releases(facts.current, has_failed=has_failed)
        behind = [machine for machine in cluster.machines if 0 < machine.facts.generation < facts.generation]
        self.late = behind if last.is_done and last.goes_back else []

    def _sort_releases(self, current: str, *, has_failed: bool) -> tuple[str, str, list[str]]:
        """Return the values of `good`, `before_good` and `others`."""
        last = self.last
        if self._has_target_served(has_failed=has_failed):
            return last.target, last.previous, []
        tried = [current, *last.others]
        if not last.has_good_target:
            tried.insert(0, last.target)
        others = [id for id in dict.fromkeys(tried) if id not in ("", last.last_good)]
        return last.last_good, last.earlier, others

    def _has_target_served(self, *, has_failed: bool) -> bool:
        last = self.last
        # `last` is unfinished if any copy is, but one copy that is done proves that the target has served.
        if last.is_done or replace(last, is_done=True) in (machine.facts.intent for machine in self._cluster.machines):
            return True
        return self.is_switched and not has_failed and (last.has_good_target or self._serves(last.target))

    def _serves(self, id: str) -> bool:
        """Return True if all running servers answer CHECK_PATH with this release."""
        servers = [machine for machine in self._cluster.running if not machine.is_witness]
        servers = [machine for machine in servers if machine.facts.server_state not in ("outdated", "held")]
        if not servers or any(machine.facts.serving != id for machine in servers):
            return False
        problems = self._cluster.each(lambda machine: find_page_problem(machine, machine.read_release(id)), servers)
        return not any(problems.values())

    def plan(self, target: str, previous: str | None = None, **fields: Any) -> Intent:
        """Return the intent to switch to a release. By default, its rollback returns to the last other good one."""
        if previous is None:
            previous = self.before_good if target == self.good else self.good
        return Intent(
            target=target,
            previous=previous,
            last_good=self.good,
            earlier=self.before_good,
            others=self.others,
            **fields,
        )


def is_any_pinned(cluster: Cluster) -> bool:
    return any(machine.facts.is_pinned for machine in cluster.machines)


def _intent_of_links(facts: Facts) -> Intent:
    """Return a finished deploy of the current release, for machines that have no intent."""
    return Intent(generation=facts.generation, target=facts.current, previous=facts.previous, is_done=True)
