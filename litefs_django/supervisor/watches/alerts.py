"""Checks the health of the cluster, and starts `manage.py litefs_alerts` for each message (alerts/DESIGN.md)."""

import json
import logging
import threading
import time
from collections.abc import Mapping
from typing import Any

from litefs_django.alerts import times
from litefs_django.alerts.dispatcher import Dispatcher
from litefs_django.alerts.heartbeat import request_heartbeat
from litefs_django.alerts.ledger import LedgerFile
from litefs_django.alerts.message import Message
from litefs_django.alerts.tracker import Tracker
from litefs_django.alerts.view import make_view
from litefs_django.alerts.watch_config import MESSAGES, WatchConfig, read_config
from litefs_django.cluster.peers.control import Handler, ProgressCallback
from litefs_django.cluster.peers.peers import Peers
from litefs_django.health.facts import gather_facts
from litefs_django.health.supervisor_status import HEARTBEAT_CHANNEL
from litefs_django.supervisor.processes.children import ChildProcess, ProcessManager
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.supervisor.watch import Watch
from litefs_django.system.threads import run_in_thread

logger = logging.getLogger(__name__)

_COMMAND_TIMEOUT = 90.0  # seconds to load the project and to send


class AlertWatch(Watch):
    """Judges the cluster in its thread, and leaves the messages in an outbox: only the main thread starts processes."""

    name = "alerts"

    def __init__(self, config: WatchConfig, peers: Peers, children: ProcessManager) -> None:
        self.interval = times.INTERVAL
        self._config = config
        self._peers = peers
        self._children = children
        node = config.settings.cluster.this_name
        now = time.monotonic()
        heartbeat = [HEARTBEAT_CHANNEL] if config.heartbeat_url else []
        self._lock = threading.RLock()  # for the following attributes; never held during I/O
        self._file = LedgerFile(config.settings.data_path)
        self._ledger = self._file.load(now)  # the tracker and the dispatcher both change it
        self._tracker = Tracker(node, config.channels, self._ledger, now)
        self._dispatcher = Dispatcher(node, [*config.channels, *heartbeat], self._ledger, now)
        self._outbox: dict[str, Message] = {}  # by channel
        self._senders: dict[ChildProcess, set[str]] = {}  # with the channels whose result is missing

    def check(self) -> None:
        now = time.monotonic()
        facts = gather_facts(self._config.settings, peers=self._peers)
        if facts.own.stopping:
            return
        view = make_view(facts)
        with self._lock:
            self._tracker.update(view, now)
            self._outbox |= self._dispatcher.take_messages(view, now)
            self._file.save(self._ledger, now)
            is_busy = view.problems or any(entry.pending or entry.kind == "open" for entry in self._ledger.values())
            self._loop.interval = times.INTERVAL if is_busy else times.IDLE_INTERVAL
            if url := self._config.heartbeat_url:
                is_due = self._dispatcher.take_heartbeat(view, now)
                if is_due:
                    self._start_heartbeat(url)

    def _start_heartbeat(self, url: str) -> None:
        try:
            run_in_thread(lambda: self._finish(HEARTBEAT_CHANNEL, request_heartbeat(url)))
        except RuntimeError as error:
            self._finish(HEARTBEAT_CHANNEL, str(error))

    def run_senders(self) -> None:
        """Start and end the processes that send. Call this regularly, in the main thread."""
        with self._lock:
            messages = self._outbox
            self._outbox = {}
            for child in list(self._senders):
                self._check_sender(child)
        if messages:
            self._start_sender(messages)

    def _check_sender(self, child: ChildProcess) -> None:
        """Kill a sender that takes too long. Once it has ended, its exit code stands for the results that it owes."""
        if child.is_running and time.monotonic() - child.start_time > _COMMAND_TIMEOUT:
            child.stop(0)
        if child.is_running and not child.is_gone:
            return
        reason = "timed out" if child.is_stopping else f"ended with {child.exit_reason}"
        error = "" if child.returncode == 0 else f"litefs_alerts {reason}"
        for channel in self._senders.pop(child):
            self._finish(channel, error)

    def _start_sender(self, messages: Mapping[str, Message]) -> None:
        environment = {MESSAGES: json.dumps(messages)}
        try:
            child = self._children.start("alerts", self._config.command, environment=environment)
        except OSError as error:
            for channel in messages:
                self._finish(channel, f"cannot start litefs_alerts: {error.strerror}")
        else:
            with self._lock:
                self._senders[child] = set(messages)

    def _finish(self, channel: str, error: str) -> None:
        with self._lock:
            if error and error != self._dispatcher.errors.get(channel):
                logger.warning("cannot send to %s, retrying: %s", channel, error)
            self._dispatcher.finish(channel, error)
            self._file.save(self._ledger, time.monotonic())

    def extend_handlers(self, handlers: Mapping[str, Handler]) -> dict[str, Handler]:
        """Return the handlers of the control socket, with the parts for alerts."""

        def status(request: Mapping[str, Any], report: ProgressCallback) -> dict[str, Any]:
            content = handlers["status"](request, report)
            with self._lock:
                alerts = self._dispatcher.as_json(time.monotonic())
                return {**content, "alerts": alerts, "alert_errors": self._dispatcher.errors}

        return {**handlers, "status": status, "alert_result": self._receive_result}

    def _receive_result(self, request: Mapping[str, Any], report: ProgressCallback) -> None:
        """Record a channel's result at once, while the command may still wait for other channels."""
        channel = request["channel"]
        error = request["error"]
        with self._lock:
            if not error:
                self._dispatcher.clear_error(channel)
            for missing in self._senders.values():
                if channel in missing and not request["is_test"]:
                    missing.remove(channel)
                    self._finish(channel, error)


def start_alerts(config: SupervisorConfig, children: ProcessManager) -> AlertWatch | None:
    """Start the watch if alerts are on."""
    watch_config = read_config(config.run_path)
    if watch_config is None:
        return None
    return AlertWatch(watch_config, config.peers, children).start()
