"""Decides which node sends the ledger's news and the heartbeat, and when it retries. Pure."""

from collections.abc import Collection
from dataclasses import dataclass, field, replace
from typing import Any

from litefs_django.alerts import times
from litefs_django.alerts.ledger import VERSION, Ledger, LedgerEntry
from litefs_django.alerts.message import Message, compose
from litefs_django.alerts.view import View
from litefs_django.health.rules import Rule
from litefs_django.health.supervisor_status import HEARTBEAT_CHANNEL

_PROMPT_CHANGES = 3  # changes of the primary in a day, after which further ones are collected
_CHECKS_AFTER_CHANGE = 3  # beyond REPORT_TIMEOUT, until the failure that has caused a change is reported


@dataclass(slots=True)
class _Channel:
    """The state of sending to one recipient."""

    is_busy: bool = False  # from the start of an attempt until `finish`
    news: dict[str, LedgerEntry] = field(default_factory=dict)  # of the last attempt
    tried_at: float = float("-inf")
    waiting_since: float | None = None  # while there is work, but it is not this node's turn yet
    failures: int = 0  # in a row
    error: str = ""

    def begin_attempt(self, now: float) -> None:
        self.is_busy = True
        self.tried_at = now
        self.waiting_since = None


class Dispatcher:
    """Hands out the messages and heartbeats that are due. The caller reports the result of each to `finish`."""

    def __init__(self, name: str, channels: Collection[str], ledger: Ledger, now: float) -> None:
        self._name = name
        self._channels = {channel: _Channel() for channel in channels}
        self._ledger = ledger
        self._ready_at = now + times.RESTART  # until then, this node may be in a crash loop

    def as_json(self, now: float) -> dict[str, Any]:
        """Return the ledger, and the channels on which this node is ready to send."""
        return self._ledger.as_json(now) | {"channels": list(self._channels) if now >= self._ready_at else []}

    @property
    def errors(self) -> dict[str, str]:
        """The last error of each channel that fails. A single lost heartbeat does not count."""
        errors = {}
        for name, channel in self._channels.items():
            tolerated = 1 if name == HEARTBEAT_CHANNEL else 0
            if channel.failures > tolerated:
                errors[name] = channel.error
        return errors

    def take_messages(self, view: View, now: float) -> dict[str, Message]:
        """Return the messages to send now, by channel, and mark their channels as busy."""
        # A node that was cut off returns with problems that no longer exist. Only their end is sent.
        valid = {key: entry for key, entry in self._ledger.items() if entry.kind != "open" or key in view.problems}
        lasting = [problem for key, problem in view.problems.items() if key in valid and valid[key].kind == "open"]
        messages = {}
        for name, channel in self._channels.items():
            if name == HEARTBEAT_CHANNEL or channel.is_busy:
                continue
            news = {key: entry for key, entry in valid.items() if name in entry.pending}
            if not self._has_work(name, news, now):
                channel.waiting_since = None
                continue
            if channel.waiting_since is None:
                channel.waiting_since = now
            # Each node that ranks before this one gets its time to send first.
            if now - channel.waiting_since >= self._rank(name, view, now) * times.RETRY:
                channel.begin_attempt(now)
                channel.news = news
                messages[name] = compose(news.values(), lasting, self._name, view.primary, now)
        return messages

    def take_heartbeat(self, view: View, now: float) -> bool:
        """Return True if this node must request HEARTBEAT_URL now, and mark that channel as busy."""
        channel = self._channels.get(HEARTBEAT_CHANNEL)
        if channel is None or channel.is_busy:
            return False
        # Requests begin only in a check, so use the check that is nearest to the due time.
        due_at = channel.tried_at + times.HEARTBEAT - times.INTERVAL / 2
        if now < max(self._ready_at, due_at) or not self._is_healthy(view):
            return False
        has_turn = self._rank(HEARTBEAT_CHANNEL, view, now) == 0
        # After a failure, this node retries out of turn: only a success ends its error.
        if not has_turn and not channel.failures:
            return False
        channel.begin_attempt(now)
        return True

    def _is_healthy(self, view: View) -> bool:
        """Return True if there is a primary, and no problem that stops the heartbeat."""
        if view.primary is None:
            return False
        reported = self._ledger.of_kind("open")
        for key, problem in view.problems.items():
            if problem.rule is Rule.HEARTBEAT_FAILS:
                continue
            # An overload, or a problem that a deploy or a restart explains, counts only once it is reported.
            is_brief = key in view.planned or problem.rule is Rule.OVERLOADED
            if key in reported or not is_brief:
                return False
        return True

    def finish(self, name: str, error: str) -> None:
        """Record the result of the current attempt. `error` is "" after a success."""
        channel = self._channels[name]
        channel.is_busy = False
        channel.error = error
        if error:
            channel.failures += 1
            return
        channel.failures = 0
        for key, entry in channel.news.items():
            self._ledger.merge(key, replace(entry, pending=entry.pending - {name}))

    def clear_error(self, name: str) -> None:
        if name in self._channels:
            self._channels[name].failures = 0

    def _has_work(self, name: str, news: dict[str, LedgerEntry], now: float) -> bool:
        """Return True if a channel has news that are due, or must be tried again."""
        channel = self._channels[name]
        delay = self._change_delay(name, now)
        due = {key: entry for key, entry in news.items() if entry.kind != "change" or now - entry.made_at >= delay}
        if not channel.failures:
            return bool(due)
        # A failing channel is tried again even without news: only a success shows that it works again.
        is_new = any(key not in channel.news or channel.news[key].revision != due[key].revision for key in due)
        pause = times.RETRY if is_new else times.retry_pause(channel.failures)
        return now - channel.tried_at >= pause

    def _change_delay(self, name: str, now: float) -> float:
        """Return the age at which a change of the primary is due on this channel.

        A change waits for the report of the failure that has caused it. After several in a day, it waits much longer.
        """
        changes = self._ledger.of_kind("change").values()
        sent_today = [change for change in changes if name not in change.pending and now - change.made_at < times.DAY]
        number = len(sent_today) + 1  # of the next change
        delay = times.REPORT_TIMEOUT + _CHECKS_AFTER_CHANGE * times.INTERVAL
        return times.damped(delay, repetitions=number - _PROMPT_CHANGES)

    def _rank(self, channel: str, view: View, now: float) -> int:
        """Return the number of nodes that try before this one. It comes last if it has just started, or has failed."""
        # Nodes on which the channel works come first, then the names decide.
        own_place = (channel in self.errors, self._name)
        places = [
            (channel in status.alert_errors, name)
            for name, status in view.supervisors.items()
            if name != self._name and status.alerts.get("version") == VERSION and channel in status.alerts["channels"]
        ]
        if now < self._ready_at:
            return len(places)
        return sum(place < own_place for place in places)
