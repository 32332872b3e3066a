"""Three nodes with the real rules, trackers and dispatchers, in simulated time. Each has its own clock."""

import json
from dataclasses import replace
from typing import Any

from litefs_django.alerts import times
from litefs_django.alerts.dispatcher import Dispatcher
from litefs_django.alerts.ledger import Ledger
from litefs_django.alerts.message import Message
from litefs_django.alerts.tracker import Tracker
from litefs_django.alerts.view import make_view
from litefs_django.cluster.peers.peers import NodeReport
from litefs_django.health.facts import Facts
from litefs_django.health.supervisor_status import HEARTBEAT_CHANNEL, SupervisorStatus
from tests.unit.health.test_judge import NAMES, facts, lease
from tests.unit.health.test_replication import PRIMARY, REPLICA, REPLICA_INFO

CHANNELS = ("mail", "chat")


class Node:
    """A supervisor that has just started, without a saved ledger."""

    def __init__(self, name: str, channels: tuple[str, ...] = CHANNELS) -> None:
        self.started_at = self.now = 1e6 * ord(name)
        self.settings = facts(name).settings
        ledger = Ledger()
        self.tracker = Tracker(name, channels, ledger, self.now)
        self.dispatcher = Dispatcher(name, [*channels, HEARTBEAT_CHANNEL], ledger, self.now)


class Simulation:
    def __init__(self) -> None:
        self.nodes = {name: Node(name) for name in NAMES}  # those that run
        self.primary = "b"
        self.is_fixed = False
        self.status: dict[str, dict[str, Any]] = {name: {} for name in NAMES}
        self.cut: list[set[str]] = []
        self.failing: set[tuple[str, str]] = set()  # nodes and channels
        self.stuck: set[str] = set()  # nodes that answer, but do not check
        self.received: dict[str, list[Message]] = {channel: [] for channel in CHANNELS}
        self.heartbeats = self.failures = 0
        self._lease = lease()
        self.run(2)

    def start(self, name: str) -> None:
        self.nodes[name] = Node(name)

    def run(self, minutes: float, step: float = times.INTERVAL) -> list[str]:
        """Return the subjects of the new mails. `heartbeats` counts those of this call."""
        before, self.heartbeats = len(self.received["mail"]), 0
        for _ in range(round(minutes * 60 / step)):
            for node in self.nodes.values():
                node.now += step
            # All nodes check at the same moment, which is the worst case for duplicates.
            statuses = {name: self._status(name) for name in self.nodes}
            for name in sorted(self.nodes.keys() - self.stuck):
                self._check(name, {other: each for other, each in statuses.items() if {name, other} not in self.cut})
        return [message.subject for message in self.received["mail"][before:]]

    def _status(self, name: str) -> SupervisorStatus:
        node = self.nodes[name]
        fields: dict[str, Any] = {
            "uptime": node.now - node.started_at,
            "application": 1,
            "alerts": json.loads(json.dumps(node.dispatcher.as_json(node.now))),
            "alert_errors": node.dispatcher.errors,
        }
        return SupervisorStatus(node=name, lease=self._lease, **fields | self.status[name])

    def _check(self, name: str, statuses: dict[str, SupervisorStatus]) -> None:
        node, replica = self.nodes[name], replace(REPLICA, info=replace(REPLICA_INFO, primary=self.primary))
        reports = {each: NodeReport(name=each, error="no answer", is_down=True) for each in NAMES}
        reports |= {each: replace(PRIMARY if each == self.primary else replica, name=each) for each in statuses}
        settings, supervisors = node.settings, dict.fromkeys(NAMES, SupervisorStatus(error="no answer")) | statuses
        if self.is_fixed:
            cluster = replace(settings.cluster, primary=self.primary)
            settings = replace(settings, leader_election="static", cluster=cluster)
        view = make_view(Facts(settings, list(reports.values()), supervisors))
        node.tracker.update(view, node.now)
        for channel, message in node.dispatcher.take_messages(view, node.now).items():
            if self._send(name, channel):
                self.received[channel].append(message)
        if node.dispatcher.take_heartbeat(view, node.now):
            self.heartbeats += self._send(name, HEARTBEAT_CHANNEL)

    def _send(self, name: str, channel: str) -> bool:
        works = (name, channel) not in self.failing
        self.nodes[name].dispatcher.finish(channel, "" if works else "refused")
        if not works:
            self.failures += 1
        return works
