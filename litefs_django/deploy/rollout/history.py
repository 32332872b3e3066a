"""Finds the release that has served last, and the state of an interrupted operation (DESIGN.md, "The intent")."""

import time
from dataclasses import replace
from typing import Any

from litefs_django.deploy.common.intent import DEPLOY, Entry, Intent, Origin, Outcome
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.facts import Facts
from litefs_django.deploy.rollout.switching import find_page_problem

_MAX_ENTRIES = 30  # each command reads them from each machine


class History:
    """The machines as a command has found them. `last` is the last operation, and releases are ids, or "".

    - `deployed`: the release of the last switch
    - `good`: the release that has served last; `before_good`: the one for its rollback
    - `others`: the releases that may have migrated since
    - `entries`: the latest operations, up to the last one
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
        has_served = self._has_target_served(has_failed=has_failed)
        self.good, self.before_good, self.others = self._sort_releases(facts.current, has_served=has_served)
        self.entries = list(last.entries)
        if last.began_at is not None:
            outcome = Outcome.FAILED if has_failed else Outcome.UNFINISHED
            entry = Entry(
                action=last.action,
                target=last.target,
                origin=last.origin,
                began_at=last.began_at,
                outcome=Outcome.SERVED if has_served else outcome,
            )
            self.entries.append(entry)
        behind = [machine for machine in cluster.machines if 0 < machine.facts.generation < facts.generation]
        self.late = behind if last.is_done and last.goes_back else []

    def _sort_releases(self, current: str, *, has_served: bool) -> tuple[str, str, list[str]]:
        """Return the values of `good`, `before_good` and `others`."""
        last = self.last
        if has_served:
            return last.target, last.previous, []
        tried = [current, *last.others]
        if not last.has_good_target:
            tried.insert(0, last.target)
        others = [id for id in dict.fromkeys(tried) if id not in ("", last.last_good)]
        return last.last_good, last.earlier, others

    def _has_target_served(self, *, has_failed: bool) -> bool:
        last = self.last
        # `last` is unfinished if any copy is, but one copy that is done proves that the target has served.
        copies = [machine.facts.intent for machine in self._cluster.machines if machine.facts.intent]
        if last.is_done or replace(last, is_done=True) in (replace(copy, known=last.known) for copy in copies):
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

    def plan(self, target: str, previous: str | None = None, *, origin: Origin | None = None, **fields: Any) -> Intent:
        """Return the intent to switch to a release. By default, its rollback returns to the last other good one.

        A deploy gets an entry only with an `origin`. Without one, it just settles what another command has left.
        """
        if previous is None:
            previous = self.before_good if target == self.good else self.good
        intent = Intent(
            target=target,
            previous=previous,
            last_good=self.good,
            earlier=self.before_good,
            others=self.others,
            origin=origin or self.last.find_origin(target),
            entries=self.entries[-_MAX_ENTRIES:],
            known=self.last.known,
            **fields,
        )
        if intent.action == DEPLOY and origin is None:
            return intent
        if self._repeats_last(intent):
            return replace(intent, began_at=self.last.began_at, entries=self.last.entries)
        return replace(intent, began_at=int(time.time()))

    def _repeats_last(self, intent: Intent) -> bool:
        """Return True if the intent finishes the last operation, or deploys the same checkout again."""
        last = self.last
        if last.began_at is None or (last.is_done and last.action != DEPLOY):
            return False
        return (intent.action, intent.target, intent.origin) == (last.action, last.target, last.origin)


def is_any_pinned(cluster: Cluster) -> bool:
    return any(machine.facts.is_pinned for machine in cluster.machines)


def _intent_of_links(facts: Facts) -> Intent:
    """Return a finished deploy of the current release, for machines that have no intent."""
    return Intent(generation=facts.generation, target=facts.current, previous=facts.previous, is_done=True)
