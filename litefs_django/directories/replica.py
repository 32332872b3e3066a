"""Waits until this node's copy of the shared directories has the primary's changes."""

from __future__ import annotations

import math
import time
from contextlib import suppress
from dataclasses import replace
from functools import cache

from litefs_django import conf, node
from litefs_django._litefs.databases.mount import LiteFSMount
from litefs_django._litefs.errors import LiteFSApiError, MountError
from litefs_django._litefs.peers.peers import Peers
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django.directories.database import NAME

# Seconds.
_ANSWER_TIMEOUT = 1.0
_CATCH_UP_TIMEOUT = 5.0
_PAUSE_AFTER_TIMEOUT = 10.0


class _Timeouts:
    """The time.monotonic() at which `catch_up` has last given up, and the primary of that time."""

    last = (-math.inf, "")


def catch_up() -> bool:
    """Wait for the changes that the primary has now. Return True if this node may have got any."""
    primary = node.primary()
    if primary is None or primary not in conf.get_settings().cluster.others:
        return False
    given_up_at, silent = _Timeouts.last
    if silent == primary.name and time.monotonic() < given_up_at + _PAUSE_AFTER_TIMEOUT:
        return False
    with suppress(LiteFSApiError):  # reads must work without a primary
        position = _peers().client(primary.name, _ANSWER_TIMEOUT).positions().get(NAME)
        if position is None or wait_for(position.txid, _CATCH_UP_TIMEOUT):
            return True
    _Timeouts.last = (time.monotonic(), primary.name)
    return True


def wait_for(txid: int, timeout: float) -> bool:
    """Return True once this node has the transaction, or is the primary; False after `timeout` seconds."""
    settings = conf.get_settings()
    mount = LiteFSMount(settings.mount_path, settings.run_path)
    deadline = time.monotonic() + timeout
    while not node.is_primary():
        with suppress(MountError):  # LiteFS restarts
            position = mount.position(NAME)
            if position is not None and position.txid >= txid:
                break
        if time.monotonic() > deadline:
            return False
        time.sleep(node.PAUSE)
    return True


@cache
def _peers() -> Peers:
    config = SupervisorConfig.read(conf.get_settings().run_path / "node.json")
    return replace(config.peers, idle={})
