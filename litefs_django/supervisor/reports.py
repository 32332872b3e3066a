"""Problems that other processes of the node have found. They send them to the control socket, as "report"."""

import os
from collections.abc import Mapping
from typing import Any

from litefs_django.cluster.peers.control import ProgressCallback
from litefs_django.health.rules import Problem
from litefs_django.system.json_records import from_json


class Reports:
    """The last report of each source. `is_server_held` is True while a deploy keeps the server from answering."""

    def __init__(self) -> None:
        self.is_server_held = False
        self.scheduled_runs: Mapping[str, float] = {}
        self._problems: dict[str, list[Problem]] = {}
        self._pids: dict[str, int] = {}  # of the sources whose problems end with their process

    def receive(self, request: Mapping[str, Any], report: ProgressCallback) -> None:
        if "held" in request:
            self.is_server_held = bool(request["held"])
        if "scheduled_runs" in request:
            self.scheduled_runs = request["scheduled_runs"]
        self._problems[request["source"]] = [from_json(Problem, content) for content in request["problems"]]
        if "pid" in request:
            self._pids[request["source"]] = request["pid"]

    def problems(self) -> list[Problem]:
        """Forget the reports of processes that have ended, and return the problems in the others."""
        for source, pid in self._pids.copy().items():
            if not os.path.exists(f"/proc/{pid}"):
                self._pids.pop(source, None)
                self._problems.pop(source, None)
        # Several workers of a server can report the same.
        return list(dict.fromkeys(problem for problems in self._problems.copy().values() for problem in problems))
