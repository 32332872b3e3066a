"""Asks the other machines for their generations, so that this one notices a deploy that it has missed.

A generation is a number that grows with each switch to a release (../DESIGN.md, "Terms").
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from http.client import HTTPException

from litefs_django._litefs.errors import SupervisorError
from litefs_django._litefs.peers.control import ask
from litefs_django._litefs.peers.repeated_checks import RepeatedChecks
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django._litefs.system.threads import Loop, call_for_each
from litefs_django.deploy import layout
from litefs_django.deploy.on_machine.machine_files import read_number

_INTERVAL = 1.0  # seconds
_TIMEOUT = 1.0  # for each step of a request


class Peers:
    """Follows the other machines in background threads, which call `on_change` when a public attribute changes.

    In the first phase, one thread repeats `ask_all` until `is_known`. Then each machine's own thread takes over, in
    `follow`. Both attributes change in one direction only, so they can be read without the lock.
    """

    def __init__(self, config: SupervisorConfig, on_change: Callable[[], None]) -> None:
        self.newest = read_number(layout.NEWEST_GENERATION)  # the highest that any machine has reported
        self.is_known = not config.others  # False until a server may start on the basis of `newest`
        self._config = config
        self._on_change = on_change
        self._machines = {
            name: RepeatedChecks(config.applications[name], config.https_identity) for name in config.others
        }
        self._lock = threading.Lock()  # keeps two answers from lowering `newest`
        self._first_contact = Loop("first-contact", self.ask_all, _INTERVAL)

    def start(self) -> None:
        self._first_contact.start().wake()
        # Each machine gets its own thread, so a dead one delays no other answer.
        for name in self._machines:
            Loop(f"generation-{name}", partial(self.follow, name), _INTERVAL).start()

    def ask_all(self) -> None:
        """Ask all machines at once, and set `is_known` if the result can be trusted."""
        # The quickest answer is not enough for a start: that machine may have missed a deploy, too.
        timeout = 2 * _TIMEOUT  # that timeout applies to the connection and to the answer separately
        answers = call_for_each(self._machines, self._ask, timeout)
        if self.is_known or any(answers.values()) or self._needs_no_answer():
            self.is_known = True
            self._first_contact.stop()
            self._on_change()

    def follow(self, name: str) -> None:
        """Ask one machine again. Until `is_known`, `ask_all` does the asking."""
        if self.is_known:
            self._ask(name)

    def _ask(self, name: str) -> bool:
        """Ask one machine, and raise `newest` to its generation. Return False without an answer."""
        try:
            answer = self._machines[name].ask("generation", _TIMEOUT)
            # Caddy answers with a 404 until the machine has published its first generation.
            generation = 0 if answer.status == 404 else int(answer.content)
        except (OSError, HTTPException, ValueError):
            return False
        with self._lock:
            if generation > self.newest:
                self.newest = generation
                self._on_change()
        return True

    def _needs_no_answer(self) -> bool:
        """Return True if this machine's data cannot be from a deploy that it has missed."""
        try:
            status = ask(self._config.run_path, "status", timeout=_TIMEOUT)
        except SupervisorError:
            return False
        # A node that was away during a deploy is not in sync, so it is not elected.
        if status["role"] == "primary":
            return True
        # Without a primary, a restarted node has received nothing. It serves its own copy.
        return not status["synced"] and not status["primary"]
