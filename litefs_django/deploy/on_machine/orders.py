"""Derives from this machine's files what server.py should run (../DESIGN.md, "The server")."""

from __future__ import annotations

import os
from enum import StrEnum
from pathlib import Path
from typing import Literal, NamedTuple

from litefs_django._litefs.system.paths import exists
from litefs_django.deploy import layout
from litefs_django.deploy.on_machine.generations import Peers
from litefs_django.deploy.on_machine.machine_files import read_number, read_text

OrderedState = Literal["serving", "waiting", "held", "outdated", "stopped"]
ServerState = OrderedState | Literal["starting", "failed"]  # these two occur on the way to "serving"


class ReaderSource(StrEnum):
    """The data of the read-only server, as a deploy writes it to layout.HOLD_READER."""

    UNSET = ""  # no deploy asks for a reader; during a hold, one that runs continues
    MOUNT = "mount"
    COPY = "copy"  # the copies in layout.READER_COPY
    FORBIDDEN = "none"  # the databases will change, and there are no copies


class Order(NamedTuple):
    """The state that the server should have."""

    state: OrderedState
    release: Path
    generation: int
    reader: ReaderSource = ReaderSource.UNSET


def read_order(peers: Peers) -> Order:
    """Return the state that this machine's files and the generations of the other machines call for."""
    # Other threads set both values. This one comes first, because `newest` is complete only once it is True.
    is_known = peers.is_known
    newest = peers.newest
    # A deploy changes the link first, then the generations of all machines, and ends its hold last. These lines read
    # in the reverse order, so a new generation never comes with the old release.
    is_held = exists(layout.HOLD_REQUESTS) or exists(layout.UNSWITCHED)
    generation = read_number(layout.GENERATION)
    release = layout.CURRENT.resolve()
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
    text = read_text(layout.HOLD_READER)
    try:
        return ReaderSource(text)
    except ValueError:
        # The deploy may have a later version than this process, which must keep the server running.
        return ReaderSource.UNSET
