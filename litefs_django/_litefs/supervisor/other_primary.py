"""Asks the other nodes if the cluster has a primary, for a node that follows none. The functions block."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from http.client import HTTPException

from litefs_django._litefs.peers.applications import health_check
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django._litefs.system.threads import call_for_each

_ANSWER_TIMEOUT = 1.0  # seconds
# Passed by the primary, and by a replica that has just had a message from it.
_HAS_PRIMARY = "readiness?lag=3s"


def is_primary_in_sight(config: SupervisorConfig) -> bool:
    """Return True if another node's LiteFS is the primary, or its server has one."""
    infos = call_for_each(config.others, partial(_is_primary, config), _ANSWER_TIMEOUT)
    return any(infos.values()) or has_better_server(config)


def has_better_server(config: SupervisorConfig) -> bool:
    """Return True if another node serves current data. Its server may answer although its LiteFS cannot be reached."""
    others = [name for name in config.others if name in config.applications]
    return any(call_for_each(others, partial(_has_primary, config), _ANSWER_TIMEOUT).values())


def _is_primary(config: SupervisorConfig, name: str) -> bool:
    info = config.peers.find_info(name, _ANSWER_TIMEOUT)
    return info is not None and info.is_primary


def _has_primary(config: SupervisorConfig, name: str) -> bool:
    url = config.applications[name]
    with (
        suppress(OSError, HTTPException),
        health_check(url, _HAS_PRIMARY, _ANSWER_TIMEOUT, config.https_identity) as it,
    ):
        # Without LiteFSMiddleware, the site itself answers.
        return it.status == 200 and it.headers.get_content_type() == "application/json"
    return False
