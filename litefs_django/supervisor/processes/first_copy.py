"""Keeps a node from serving while another one has uploads that the cluster lacks (../../directories/DESIGN.md).

A node remembers whom it waits for, so that it goes on waiting after a crash of either:

    DATA_PATH/awaited    ["web1", "web3"]
"""

import json
import logging
import os
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import wait
from enum import StrEnum, auto
from functools import partial
from pathlib import Path
from typing import Any

from litefs_django.cluster.peers.control import ProgressCallback, ask_node
from litefs_django.conf.directories import read_cluster_id
from litefs_django.ipc import shared_mounts
from litefs_django.ipc.node_file import HEARTBEAT
from litefs_django.supervisor.processes.first_sync import format_elapsed
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.system.atomic_file import write_atomically
from litefs_django.system.errors import SupervisorError
from litefs_django.system.threads import run_in_thread

logger = logging.getLogger(__name__)

_NAME = "awaited"

# Seconds.
_ANSWER_TIMEOUT = 2.0
_INTERVAL = 0.25
_CHECK_TIMEOUT = 30.0  # for a node to find a new file among its local ones


class CopyState(StrEnum):
    """A node's progress with its local files. Nodes send these to each other."""

    CHECKING = auto()  # it has local files, which the cluster may have already
    COPYING = auto()
    DONE = auto()
    SERVING = auto()  # it has also stopped waiting for the others


class FirstCopy:
    """Tells the other nodes about this one's local files, and waits for theirs. Create it before LiteFS starts."""

    def __init__(self, config: SupervisorConfig) -> None:
        self._config = config
        self._started_at = time.monotonic()
        self._is_done = not any(map(_has_files, config.directories.values()))
        self._is_serving = False
        self._awaited = self._read_awaited()
        if config.is_bootstrap or not config.directories:
            self._set_awaited(set())
        elif _is_new(config.data_path):
            # Any node may have the site's old uploads. The first start needs all nodes anyway.
            self._set_awaited(set(config.others))

    @property
    def is_serving(self) -> bool:
        """True once this node no longer waits for any copy."""
        return self._is_serving

    def show(self, request: Mapping[str, Any], report: ProgressCallback) -> CopyState:
        """Answer another node. Thread-safe."""
        if self._is_serving:
            return CopyState.SERVING
        if self._is_done:
            return CopyState.DONE
        if shared_mounts.has_changed_since(self._config.run_path, self._started_at, shared_mounts.NEW_FILES):
            return CopyState.COPYING
        return CopyState.CHECKING

    def wait_for_others(self) -> Iterator[str]:
        """Yield the status until this node may serve. Call this when its own files are shared."""
        self._is_done = True
        began = time.monotonic()
        status = "asking the other nodes for their local files"
        while self._config.directories:
            states: dict[str, CopyState] = {}
            yield from self._ask_all(states, status)
            missing = self._update(states, waited=time.monotonic() - began)
            if not missing:
                break
            names = (name if name in states else f"{name} (not answering)" for name in sorted(missing))
            status = f"waiting for the local files of {', '.join(names)} {format_elapsed(time.monotonic() - began)}"
            next_round = time.monotonic() + _INTERVAL
            while time.monotonic() < next_round:
                yield status
        self._is_serving = True

    def _ask_all(self, states: dict[str, CopyState], status: str) -> Iterator[str]:
        """Add each node that answers to `states`. One that serves makes the other answers needless."""
        deadline = time.monotonic() + _ANSWER_TIMEOUT
        questions = {run_in_thread(partial(self._ask, name)): name for name in self._config.others}
        while questions:
            for question in wait(questions, HEARTBEAT / 2).done:
                name = questions.pop(question)
                state = question.result()
                if state is not None:
                    states[name] = state
            if not questions or CopyState.SERVING in states.values() or time.monotonic() > deadline:
                return
            yield status

    def _ask(self, name: str) -> CopyState | None:
        try:
            return CopyState(ask_node(self._config.peers, name, "first_copy", timeout=_ANSWER_TIMEOUT))
        except SupervisorError:
            return None

    def _update(self, states: Mapping[str, CopyState], waited: float) -> set[str]:
        """Remember the answers. Return the nodes to wait for."""

        def nodes(wanted: CopyState) -> set[str]:
            return {name for name, state in states.items() if state is wanted}

        if nodes(CopyState.SERVING):
            # The site takes uploads already, so waiting would protect no name.
            self._set_awaited(set())
            return set()
        self._set_awaited((self._awaited | nodes(CopyState.COPYING)) - nodes(CopyState.DONE))
        # A node that cannot start must not keep a site down only because its directory is not empty.
        return self._awaited | nodes(CopyState.CHECKING) if waited < _CHECK_TIMEOUT else self._awaited

    def _read_awaited(self) -> set[str]:
        try:
            names = json.loads((self._config.data_path / _NAME).read_bytes())
        except OSError, ValueError:  # most nodes have no such file
            return set()
        # The owner removes a lost node from NODES.
        return set(names).intersection(self._config.others)

    def _set_awaited(self, names: set[str]) -> None:
        path = self._config.data_path / _NAME
        try:
            if not names:
                path.unlink(missing_ok=True)
            elif names != self._awaited:
                write_atomically(path, json.dumps(sorted(names)))
        except OSError as error:
            logger.error("cannot write %s: %s", path, error.strerror)
        self._awaited = names


def _is_new(data_path: Path) -> bool:
    try:
        return read_cluster_id(data_path) is None
    except OSError:  # the supervisor reports a disk that fails
        return False


def _has_files(directory: Path) -> bool:
    try:
        with os.scandir(directory) as entries:
            return any(entries)
    except OSError:  # the mount fails, too, and reports it
        return False
