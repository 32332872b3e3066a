"""Keeps the server from running with another SECRET_KEY than the other nodes. A failover would end all sessions.

The supervisor does not load Django. litefs_run leaves it the hashes of the key and its fallbacks, the key's first:

    RUN_PATH/secret-keys.json    ["5b1f...", "c07a..."]

The list is empty if the keys are not compared.
"""

import json
from collections.abc import Generator, Mapping, Sequence
from concurrent.futures import wait
from functools import partial
from pathlib import Path
from typing import Any

from litefs_django.cluster.peers.control import Handler, ProgressCallback, ask_node
from litefs_django.ipc.node_file import HEARTBEAT
from litefs_django.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.system.atomic_file import write_atomically
from litefs_django.system.errors import SupervisorError
from litefs_django.system.threads import call_for_each, run_in_thread

_NAME = "secret-keys.json"
_TIMEOUT = 2.0  # seconds; nodes that do not answer are ignored


def write_hashes(run_path: Path, hashes: Sequence[str]) -> None:
    write_atomically(run_path / _NAME, json.dumps(hashes))


def are_compatible(one: Sequence[str], other: Sequence[str]) -> bool:
    """Return True if one node knows the other's key, as during a change. A common fallback is not enough."""
    return not one or not other or one[0] in other or other[0] in one


class SecretKeys:
    """Compares this node's keys with those of the primary, and of the nodes that have passed this comparison.

    So a node that keeps restarting with a wrong key stops no other node.
    """

    def __init__(self, config: SupervisorConfig, litefs: LiteFSProcess) -> None:
        self._config = config
        self._litefs = litefs
        self._has_passed = False
        self._hashes: Sequence[str]
        try:
            self._hashes = json.loads((config.run_path / _NAME).read_bytes())
        except FileNotFoundError:
            self._hashes = ()

    def handlers(self) -> dict[str, Handler]:
        return {"secret_keys": self._show, "change_secret_keys": self._change}

    def check(self) -> Generator[str]:
        """Yield the status until the others have answered. Raise SupervisorError if one has another key."""
        if self._hashes and self._config.others:
            comparing = run_in_thread(partial(self._compare, self._hashes))
            while not wait([comparing], HEARTBEAT / 2).done:
                yield "comparing SECRET_KEY with the other nodes"
            comparing.result()
        self._has_passed = True

    def _show(self, request: Mapping[str, Any], report: ProgressCallback) -> Sequence[str]:
        return self._hashes if self._has_passed or request["as_primary"] else ()

    def _change(self, request: Mapping[str, Any], report: ProgressCallback) -> None:
        """Accept the keys of a release that litefs_reload is about to load, or raise SupervisorError."""
        if request["hashes"] != self._hashes:
            self._compare(request["hashes"])
            self._hashes = request["hashes"]

    def _compare(self, hashes: Sequence[str]) -> None:
        answers = call_for_each(self._config.others, self._ask, _TIMEOUT)
        if names := [name for name, other in answers.items() if not are_compatible(hashes, other)]:
            raise SupervisorError(
                f"SECRET_KEY differs from that of {', '.join(names)}. A failover would log all users out, and make "
                "signed or encrypted data unreadable. Give all nodes the same key. To change it, put the old key into "
                "SECRET_KEY_FALLBACKS until each node has the new one, or stop all nodes first."
            )

    def _ask(self, name: str) -> Sequence[str]:
        # A replica can know the primary before that node's own supervisor does.
        is_primary = name == self._litefs.mount_report.primary
        try:
            return list(ask_node(self._config.peers, name, "secret_keys", timeout=_TIMEOUT, as_primary=is_primary))
        except SupervisorError:  # the node compares the keys itself when it starts
            return ()
