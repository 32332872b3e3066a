"""Decides when a problem has lasted, needs a reminder, or has ended, and writes that into the ledger. Pure."""

from collections.abc import Collection
from dataclasses import replace

from litefs_django.alerts import times
from litefs_django.alerts.ledger import VERSION, Ledger, LedgerEntry
from litefs_django.alerts.view import View
from litefs_django.health.rules import Problem
from litefs_django.health.supervisor_status import HEARTBEAT_CHANNEL

_DECAY = 0.25  # so a problem adds up if it exists more than a fifth of the time
_COMPANION_SHARE = 0.25  # of the usual timeout, after which a problem joins the report of an older one


class Tracker:
    """Keeps the ledger up to date. It runs on each node, so that a failure of the sender costs no time.

    A problem is reported once it has lasted REPORT_TIMEOUT without a break, or LONG_REPORT_TIMEOUT in total. The
    total covers problems that come and go, and those that a deploy or a restart explains.
    """

    def __init__(self, name: str, channels: Collection[str], ledger: Ledger, now: float) -> None:
        self._name = name
        self._channels = frozenset(channels)
        self._ledger = ledger
        self._started_at = now
        self._checked_at = now
        # Each by the key of the problem.
        self._since: dict[str, float] = {}  # since when it has existed without a break or an explanation
        self._totals: dict[str, float] = {}  # its seconds, less the decay; only until it is reported
        self._hidden_at: dict[str, float] = {}  # the last check that could not tell whether it has ended

    def update(self, view: View, now: float) -> None:
        """Merge the other nodes' ledgers, and enter the news of this view.

        `now` is a time before the nodes were asked. A later one would refresh `seen_at` with each exchange.
        """
        self._merge_ledgers(view, now)
        self._enter_changes(view, now)
        self._ledger.forget_old(now)
        # The times come after the merge, so that a problem that another node has reported is not counted again.
        self._count(view, now)
        self._record_sightings(view, now)
        self._open(view, now)
        self._remind(view, now)
        # A problem that is too new for a report may be the old one in another form.
        reported = self._ledger.of_kind("open")
        if all(key in reported for key in view.problems):
            self._end(now)

    def _merge_ledgers(self, view: View, now: float) -> None:
        for name, status in view.supervisors.items():
            if name != self._name and status.alerts.get("version") == VERSION:
                self._ledger.merge_json(status.alerts, now)
                # The nodes' settings may differ, and a channel that is missing from an entry counts as sent.
                self._channels |= set(status.alerts["channels"]) - {HEARTBEAT_CHANNEL}

    def _enter_changes(self, view: View, now: float) -> None:
        for name, status in view.supervisors.items():
            for change in status.unplanned_changes:
                reason = change.reason or "it failed or was unreachable"
                problem = Problem(f"{name} replaced {change.previous} as the primary ({reason}).", node=name)
                entry = replace(self._new_entry(problem, now - change.age), kind="change")
                self._ledger.setdefault(change.id, entry)

    def _new_entry(self, problem: Problem, now: float) -> LedgerEntry:
        return LedgerEntry(
            kind="open", problem=problem, observer=self._name, pending=self._channels, made_at=now, seen_at=now
        )

    def _renew(self, entry: LedgerEntry, now: float) -> LedgerEntry:
        return replace(entry, serial=entry.serial + 1, pending=self._channels, made_at=now)

    def _count(self, view: View, now: float) -> None:
        """Add the time since the last check to each problem that exists, and let the others decay."""
        elapsed = min(now - self._checked_at, 2 * times.INTERVAL)  # this process may have been paused
        self._checked_at = now
        reported = self._ledger.of_kind("open")
        found = set(view.problems)
        self._since = {key: self._since.get(key, now) for key in found if key not in view.planned}
        # During a migration, time counts more slowly: the total reaches LONG_REPORT_TIMEOUT only after MIGRATION.
        rate = times.LONG_REPORT_TIMEOUT / times.MIGRATION if view.is_migrating else 1.0
        totals = {}
        for key in found.union(self._totals).difference(reported):
            change_per_second = rate if key in found else -_DECAY
            total = self._totals.get(key, 0.0) + elapsed * change_per_second
            if total > 0:
                totals[key] = total
        self._totals = totals

    def _record_sightings(self, view: View, now: float) -> None:
        """Postpone the end of each reported problem that still exists, or that may exist unseen."""
        for key, entry in self._ledger.of_kind("open").items():
            if key in view.problems:
                self._ledger[key] = replace(entry, seen_at=now)
            elif view.may_hide(entry.problem):
                self._hidden_at[key] = now

    def _open(self, view: View, now: float) -> None:
        """Enter the problems that have lasted long enough."""
        if not self._find_lasting(view, now):
            return
        # One event causes several problems, and some of them appear later.
        for key in self._find_lasting(view, now, _COMPANION_SHARE):
            entry = self._new_entry(view.problems[key], now)
            if ended := self._ledger.get(key):
                returns = ended.returns + 1 if now - ended.made_at < times.DAY else 0
                entry = replace(entry, serial=ended.serial + 1, returns=returns)
            self._ledger[key] = entry

    def _find_lasting(self, view: View, now: float, share: float = 1.0) -> list[str]:
        """Return the keys of the unreported problems that have used up this share of the timeout."""
        lasting = []
        for key in view.problems:
            if key not in self._totals:
                continue
            unbroken = max(now - self._since.get(key, now), view.ages.get(key, 0.0))
            if unbroken >= share * times.REPORT_TIMEOUT or self._totals[key] >= share * times.LONG_REPORT_TIMEOUT:
                lasting.append(key)
        return lasting

    def _remind(self, view: View, now: float) -> None:
        """Renew all lasting problems, in one message, once the oldest report is a day old."""
        reported = self._ledger.of_kind("open").items()
        lasting = {key: entry for key, entry in reported if key in view.problems}
        if any(now - entry.made_at >= times.DAY for entry in lasting.values()):
            self._ledger.update({key: self._renew(entry, now) for key, entry in lasting.items()})

    def _end(self, now: float) -> None:
        """Enter the end of each problem that no node has seen for a while."""
        # For each problem that is gone now: the seconds since its end has been due, negative until then.
        overdue = {}
        for key, entry in self._ledger.of_kind("open").items():
            # The problem may have existed unseen until this node's start.
            hidden_at = self._hidden_at.get(key, self._started_at)
            gone_for = now - max(entry.seen_at, hidden_at)
            if gone_for > 0:
                overdue[key] = gone_for - times.damped(times.COOL_DOWN, entry.returns)
        # The problems of one event end in one message. So an end waits up to COOL_DOWN for another one that is near.
        is_another_end_near = any(-times.COOL_DOWN < seconds < 0 for seconds in overdue.values())
        if is_another_end_near and max(overdue.values()) < times.COOL_DOWN:
            return
        for key, seconds in overdue.items():
            if seconds >= 0:
                self._ledger[key] = replace(self._renew(self._ledger[key], now), kind="ended")
