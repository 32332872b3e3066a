"""Decides which node sends the ledger's news and the heartbeat, and when it retries. Pure."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field, replace
from typing import Any

from litefs_django._litefs.alerts import times
from litefs_django._litefs.alerts.ledger import VERSION, Entry, Ledger
from litefs_django._litefs.alerts.message import Message, compose
from litefs_django._litefs.alerts.view import View
from litefs_django._litefs.health.rules import Rule
from litefs_django._litefs.health.supervisor_status import HEARTBEAT_CHANNEL

_PROMPT_CHANGES = 3  # changes of the primary in a day, after which further ones are collected


@dataclass(slots=True)
class _Channel:
    is_busy: bool = False
    news: dict[str, Entry] = field(default_factory=dict)  # of the last attempt
    tried_at: float = float("-inf")
    waiting_since: float | None = None
    failures: int = 0
    error: str = ""


class Dispatcher:
    """The caller reports the result of each message and heartbeat to `finish`."""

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
        channels = self._channels.items()
        return {name: each.error for name, each in channels if each.failures > (1 if name == HEARTBEAT_CHANNEL else 0)}

    def take_messages(self, view: View, now: float) -> dict[str, Message]:
        """Return the messages to send now, by channel."""
        # A node that was cut off returns with problems that no longer exist. Only their end is sent.
        valid = {key: each for key, each in self._ledger.items() if each.kind != "open" or key in view.problems}
        lasting = [problem for key, problem in view.problems.items() if key in valid and valid[key].kind == "open"]
        messages = {}
        for name, channel in self._channels.items():
            news = {key: entry for key, entry in valid.items() if name in entry.pending}
            if name != HEARTBEAT_CHANNEL and not channel.is_busy and self._is_due(name, news, view, now):
                channel.is_busy = True
                channel.news = news
                channel.tried_at = now
                channel.waiting_since = None
                messages[name] = compose(news.values(), lasting, self._name, view.primary, now)
        return messages

    def take_heartbeat(self, view: View, now: float) -> bool:
        """Return True if this node must request HEARTBEAT_URL now."""
        channel = self._channels.get(HEARTBEAT_CHANNEL)
        reported = self._ledger.of_kind("open")
        if channel is None or channel.is_busy or view.primary is None:
            return False
        if now < max(self._ready_at, channel.tried_at + times.HEARTBEAT - times.INTERVAL / 2):
            return False
        brief = {*view.planned, *(key for key, each in view.problems.items() if each.rule is Rule.OVERLOADED)}
        problems = (each for key, each in view.problems.items() if key in reported or key not in brief)
        if any(problem.rule is not Rule.HEARTBEAT_FAILS for problem in problems):
            return False
        # Without Raft, only the primary knows the state of the backup.
        if channel.failures or (view.primary in view.supervisors and self._rank(HEARTBEAT_CHANNEL, view, now) == 0):
            channel.is_busy = True
            channel.tried_at = now
        return channel.is_busy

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

    def _is_due(self, name: str, news: dict[str, Entry], view: View, now: float) -> bool:
        channel = self._channels[name]
        # A change waits for the report of the failure that has caused it.
        changes = self._ledger.of_kind("change").values()
        sent = sum(name not in each.pending and now - each.made_at < times.DAY for each in changes)
        delay = times.damped(times.PATIENCE + 3 * times.INTERVAL, sent + 1 - _PROMPT_CHANGES)
        due = {
            (key, each.revision) for key, each in news.items() if each.kind != "change" or now - each.made_at >= delay
        }
        if channel.failures:  # it retries even without news: only a success shows that the channel works again
            is_new = not due <= {(key, each.revision) for key, each in channel.news.items()}
            is_ready = now - channel.tried_at >= (times.RETRY if is_new else times.retry_pause(channel.failures))
        else:
            is_ready = bool(due)
        if not is_ready:
            channel.waiting_since = None
            return False
        if channel.waiting_since is None:
            channel.waiting_since = now
        return now - channel.waiting_since >= self._rank(name, view, now) * times.RETRY

    def _rank(self, channel: str, view: View, now: float) -> int:
        """Return the number of nodes that try before this one. It comes last if it has just started, or has failed."""
        return sum(
            now < self._ready_at or (channel in status.alert_errors, name) < (channel in self.errors, self._name)
            for name, status in view.supervisors.items()
            if name != self._name and status.alerts.get("version") == VERSION and channel in status.alerts["channels"]
        )
