"""Derives what server.py should run (../DESIGN.md, "The server").

The order follows from this machine's files, and from the generations of the others, which reveal a missed deploy.
"""

import os
import threading
from collections.abc import Callable
from enum import StrEnum
from functools import partial
from http.client import HTTPException
from pathlib import Path
from typing import Literal, NamedTuple

from litefs_django.cluster.peers.control import ask
from litefs_django.cluster.peers.repeated_checks import RepeatedChecks
from litefs_django.deploy.on_machine.machine_files import read_number, read_text
from litefs_django.deploy.this_site import here
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.system.errors import SupervisorError
from litefs_django.system.paths import exists
from litefs_django.system.threads import Loop, call_for_each

_INTERVAL = 1.0  # seconds between two requests to a machine
_TIMEOUT = 1.0  # for each step of a request

OrderedState = Literal["serving", "waiting", "held", "outdated", "stopped"]
ServerState = OrderedState | Literal["starting", "failed"]  # these two occur on the way to "serving"


class ReaderSource(StrEnum):
    """The data of the read-only server, if the site needs one, as a deploy writes it to here.HOLD_READER."""

    UNSET = ""  # no deploy asks for a reader; during a hold, one that runs continues
    MOUNT = "mount"
    COPY = "copy"  # the copies in here.READER_COPY
    FORBIDDEN = "none"  # the databases will change, and there are no copies


class Order(NamedTuple):
    """The state that the server should have."""

    state: OrderedState
    release: Path
    generation: int
    reader: ReaderSource = ReaderSource.UNSET


class Peers:
    """Follows the other machines in background threads, which call `on_change` when a public attribute changes.

    In the first phase, one thread repeats `ask_all` until `is_known`. Then each machine's own thread takes over, in
    `follow`. Both attributes change in one direction only, so they can be read without the lock.
    """

    def __init__(self, config: SupervisorConfig, on_change: Callable[[], None]) -> None:
        self.newest = read_number(here.NEWEST_GENERATION)  # the highest that any machine has reported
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
        except OSError, HTTPException, ValueError:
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


def read_order(peers: Peers) -> Order:
    """Return the state that this machine's files and the generations of the other machines call for."""
    # Other threads set both values. This one comes first, because `newest` is complete only once it is True.
    is_known = peers.is_known
    newest = peers.newest
    # A deploy changes the link first, then the generations of all machines, and ends its hold last. These lines read
    # in the reverse order, so a new generation never comes with the old release.
    is_held = exists(here.HOLD_REQUESTS) or exists(here.UNSWITCHED)
    generation = read_number(here.GENERATION)
    release = here.CURRENT.resolve()
    is_outdated = newest > generation
    reader = _read_reader_source()
    if is_held:
        if is_outdated and reader is ReaderSource.MOUNT:
            # A deploy that has lost this machine goes on to migrate, so old code must not read the mount.
            reader = ReaderSource.FORBIDDEN
        return Order("held", release, generation, reader)
    has_started_outdated = "LITEFS_OUTDATED" in os.environ  # set by templates/start
    if is_outdated != has_started_outdated:
        # Only a restart changes whether the node can be the primary. systemd starts it again.
        return Order("stopped", release, generation)
    if is_outdated:
        return Order("outdated", release, generation)
    if generation and is_known:
        return Order("serving", release, generation, reader)
    return Order("waiting", release, generation, reader)


def _read_reader_source() -> ReaderSource:
    text = read_text(here.HOLD_READER)
    try:
        return ReaderSource(text)
    except ValueError:
        # The deploy may have a later version than this process, which must keep the server running.
        return ReaderSource.UNSET
