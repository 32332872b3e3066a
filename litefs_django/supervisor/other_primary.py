"""Asks the other nodes if the cluster has a primary. The functions block."""

from functools import partial
from http.client import HTTPException

from litefs_django.cluster.peers.applications import health_check
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.system.threads import call_for_each

_ANSWER_TIMEOUT = 1.0  # seconds
# Passed by the primary, and by a replica that has just had a message from it.
_HAS_PRIMARY = "readiness?lag=3s"


def is_primary_in_sight(config: SupervisorConfig) -> bool:
    """Return True if another node's LiteFS is the primary, or its server has one."""
    answers = call_for_each(config.others, partial(is_primary, config), _ANSWER_TIMEOUT)
    return any(answers.values()) or has_better_server(config)


def has_better_server(config: SupervisorConfig) -> bool:
    """Return True if another node serves current data. Its server may answer although its LiteFS cannot be reached."""
    others = [name for name in config.others if name in config.applications]
    return any(call_for_each(others, partial(_has_primary, config), _ANSWER_TIMEOUT).values())


def is_primary(config: SupervisorConfig, name: str) -> bool:
    """Return True if a node's LiteFS answers that it is the primary."""
    info = config.peers.find_info(name, _ANSWER_TIMEOUT)
    return info is not None and info.is_primary


def _has_primary(config: SupervisorConfig, name: str) -> bool:
    url = config.applications[name]
    try:
        with health_check(url, _HAS_PRIMARY, _ANSWER_TIMEOUT, config.https_identity) as response:
            # Without LiteFSMiddleware, the site itself answers.
            return response.status == 200 and response.headers.get_content_type() == "application/json"
    except OSError, HTTPException:
        return False
