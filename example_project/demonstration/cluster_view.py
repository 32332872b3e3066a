"""The state of the nodes, and the actions of the page's buttons."""

import json
import os
import threading
import time
import urllib.request
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from demonstration.writers import INTERVAL, WRITERS, Snapshot, Tally, write
from nodes import Node, NodeError

# Seconds.
REFRESH = 0.4  # between two requests for a node's state
TIMEOUT = 1.5  # of such a request
REPLICATION = 0.15  # until a number that a replica lacks is reported; replication takes milliseconds

# Directory of the sitecustomize.py that cuts off nodes.
CUT_OFF = str(Path(__file__).parent / "cut_off")


@dataclass(frozen=True, slots=True)
class Event:
    """An event on the page. `time` is that of time.monotonic()."""

    time: float
    text: str
    is_fault: bool


@dataclass(frozen=True, slots=True)
class Count:
    """The totals at one moment, and for each node that has answered, its report about those same writes.

    The page shows one Count at a time. Beside a newer total, a node would seem to have lost writes.
    """

    totals: Snapshot
    reports: dict[str, dict[str, Any]]


@dataclass(slots=True)
class NodeView:
    """A node on the page. `fault` is "starting", "killed", "paused", "cut off" or ""."""

    node: Node
    fault: str = "starting"
    # Held during an action.
    lock: threading.Lock = field(default_factory=threading.Lock)

    @property
    def current_fault(self) -> str:
        """The fault, also if the node was killed in a terminal."""
        return self.fault or ("" if self.node.is_running() else "killed")

    def ask(self, totals: Snapshot) -> dict[str, Any] | None:
        """Return the node's state, and how many of these acknowledged numbers it has. None if it does not answer."""
        if self.fault == "paused":  # its timeout would delay the other reports
            return None
        # In the body, because a URL has a maximum length.
        query = urlencode({"last": totals.last, "unknown": ",".join(map(str, totals.unknown + totals.waiting))})
        try:
            with urllib.request.urlopen(f"{self.node.url}/tally/", query.encode(), timeout=TIMEOUT) as response:
                report = json.load(response)
        except OSError, HTTPException, ValueError:
            return None
        # The primary responds if LiteFS is down on this node.
        return {**report, "expected": totals.acknowledged} if report["node"] == self.node.name else None


class ClusterView:
    """Writes through all nodes, asks them for their state, and kills, pauses, cuts off and restarts them.

    `directory` is for the files that cut off nodes.
    """

    def __init__(self, nodes: list[Node], directory: Path) -> None:
        self.views = {node.name: NodeView(node) for node in nodes}
        self.tally = Tally()
        self.events: deque[Event] = deque(maxlen=50)
        self._count = Count(self.tally.snapshot(), {})
        self._primary = ""
        self._cut_off = directory / "cut-off"
        self._cut_off.mkdir()
        self._is_open = False
        self._threads: list[threading.Thread] = []
        for node in nodes:
            node.environment |= {
                "DJANGO_SETTINGS_MODULE": "demonstration.settings",
                "PYTHONPATH": os.pathsep.join([CUT_OFF, *filter(None, [os.environ.get("PYTHONPATH")])]),
                "CUT_OFF": str(self._cut_off),
            }

    def start(self) -> None:
        """Start the writes and the requests for states, and allow actions. All nodes must be running."""
        self._is_open = True
        writers = [*self.views.values()] * WRITERS
        self._threads = [
            threading.Thread(target=self._refresh, daemon=True),
            *(threading.Thread(target=self._write, args=[view], daemon=True) for view in writers),
        ]
        for thread in self._threads:
            thread.start()

    def close(self) -> None:
        """Finish the current actions, refuse others, and end all faults, so that the nodes can stop cleanly."""
        self._is_open = False
        for view in self.views.values():
            with view.lock:
                self._end_fault(view)
                if not view.node.is_running():
                    view.node.remove_mount()
        # A request that waits for a primary would keep its node from stopping.
        for thread in self._threads:
            thread.join()

    # Actions.

    def act(self, name: str, action: str) -> None:
        """Perform an action of ACTIONS on this node. Raises NodeError if that is impossible now."""
        view = self.views[name]
        with view.lock:
            if not self._is_open:
                raise NodeError("The demonstration is starting or stopping.")
            ACTIONS[action](self, view)

    def kill(self, view: NodeView) -> None:
        with self._causing(view, "killed"):
            view.node.kill()

    def pause(self, view: NodeView) -> None:
        with self._causing(view, "paused"):
            view.node.pause()

    def cut_off(self, view: NodeView) -> None:
        with self._causing(view, "cut off"):
            (self._cut_off / view.node.name).touch()

    def resume(self, view: NodeView) -> None:
        """End a pause, or connect the node again."""
        if view.fault not in ("paused", "cut off"):
            raise NodeError(f"{view.node.name} is not paused or cut off.")
        self._add_event(f"{view.node.name} {'resumed' if view.fault == 'paused' else 'connected again'}")
        self._end_fault(view)

    def restart(self, view: NodeView) -> None:
        """Stop the node if it is running, and start it."""
        self._end_fault(view)
        view.fault = "starting"
        self._add_event(f"{view.node.name} restarting")
        try:
            view.node.stop()
        except NodeError as error:
            self._add_event(str(error))
        view.node.start()

    @contextmanager
    def _causing(self, view: NodeView, fault: str) -> Iterator[None]:
        if view.current_fault:
            raise NodeError(f"{view.node.name} is {view.current_fault}.")
        text = f"{view.node.name} {fault}"
        survivors = [name for name, other in self.views.items() if other is not view and not other.current_fault]
        with self.tally.reporting_on(text, survivors):
            yield
        view.fault = fault
        self._add_event(text, is_fault=True)

    def _end_fault(self, view: NodeView) -> None:
        if view.fault == "paused":
            view.node.resume()
        (self._cut_off / view.node.name).unlink(missing_ok=True)
        view.fault = ""

    # The state.

    def count(self) -> None:
        """Ask all nodes for the numbers that are acknowledged now. Then show the totals and the answers together."""
        totals = self.tally.snapshot()
        time.sleep(REPLICATION)
        # During a restart, the answer can still come from the old processes.
        starting = {name for name, view in self.views.items() if view.fault == "starting" and not view.lock.locked()}
        with ThreadPoolExecutor() as pool:
            answers = {name: pool.submit(view.ask, totals) for name, view in self.views.items()}
        reports = {}
        for name, answer in answers.items():
            if report := answer.result():
                reports[name] = report
        self._count = Count(totals, self._without_replaced_primary(reports))
        for name, report in self._count.reports.items():
            if name in starting and not self.views[name].lock.locked():
                self.views[name].fault = ""
            if report["role"] == "primary" and self._primary != name:
                self._primary = name
                self._add_event(f"{name} is the primary")

    def _without_replaced_primary(self, reports: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
        """Omit a primary that is behind a connected node. Just after a pause, a node can report its former role."""
        most = max((report["found"] for name, report in reports.items() if not self.views[name].fault), default=0)
        return {name: each for name, each in reports.items() if each["role"] != "primary" or each["found"] >= most}

    def as_json(self) -> dict[str, Any]:
        count = self._count
        return {
            **self.tally.as_json(),
            **count.totals.as_json(),
            "nodes": [
                {"name": name, "url": view.node.url, "fault": view.current_fault, "report": count.reports.get(name)}
                for name, view in self.views.items()
            ],
            "events": [asdict(event) for event in self.events.copy()],
        }

    def _add_event(self, text: str, *, is_fault: bool = False) -> None:
        self.events.append(Event(time.monotonic(), text, is_fault))

    def _write(self, view: NodeView) -> None:
        while self._is_open:
            time.sleep(INTERVAL)
            try:
                pause = write(view.node, self.tally)
            except OSError:
                continue
            if pause:
                self._add_event(f"Writes succeed again after {pause:.1f} s")

    def _refresh(self) -> None:
        while self._is_open:
            time.sleep(REFRESH)
            self.count()


ACTIONS: dict[str, Callable[[ClusterView, NodeView], None]] = {
    "kill": ClusterView.kill,
    "pause": ClusterView.pause,
    "cut-off": ClusterView.cut_off,
    "resume": ClusterView.resume,
    "restart": ClusterView.restart,
}
