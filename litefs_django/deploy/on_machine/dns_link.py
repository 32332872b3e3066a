"""Connects the node with the DNS service, which runs as another user (../records/DESIGN.md).

The two exchange files. The node writes a *briefing*, and reads the service's *state*.
"""

import os
import time
from collections.abc import Collection
from http.client import HTTPException

from litefs_django.cluster.peers.repeated_checks import RepeatedChecks
from litefs_django.deploy.records.files import Briefing, State
from litefs_django.deploy.this_site import here
from litefs_django.health.rules import Problem, Rule
from litefs_django.health.supervisor_status import SupervisorStatus, ask_own_status
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.system.paths import exists
from litefs_django.system.threads import call_for_each

_TIMEOUT = 1.0  # seconds, for the other machines
_STATUS_TIMEOUT = 3.0  # for this node's supervisor
_BRIEFING_LIFETIME = 8.0  # the permission to change records ends by itself if this process stops
_RESTART_TIME = 10.0  # without a state, after which the service counts as stopped
_FIX = "Deploy again. If that does not help, read `litefs_deploy logs`."


def is_in_charge(status: SupervisorStatus, data_nodes: Collection[str]) -> bool:
    """Return True if this node may change the records.

    That is the primary. If a majority is up but has no primary, it is the majority's first node with data.
    """
    lease = status.lease
    if lease is None or lease.leader is None or "LITEFS_OUTDATED" in os.environ:
        return False
    connected = set(lease.members) & set(lease.reachable)
    has_majority = 2 * len(connected) > len(lease.members)
    responsible = lease.holder or min(connected.intersection(data_nodes), default=None)
    return has_majority and responsible == status.node


class DnsLink:
    """The node's side of the exchange. reporter.py calls `update` regularly."""

    def __init__(self, config: SupervisorConfig) -> None:
        self._config = config
        self._machines: dict[str, RepeatedChecks] = {}
        self._seen_at = time.monotonic()  # the last time at which the service ran, or was not installed

    def update(self) -> list[Problem]:
        """Brief the service, and return its problems."""
        # A deploy installs the service before it switches, and starts it later. So an interrupted one is reported.
        if not exists(here.DNS_PROGRAM.parent):
            self._seen_at = time.monotonic()
            return []
        self._brief()
        if state := State.read_from(here.DNS_STATE):
            self._seen_at = time.monotonic()
            return list(state.problems)
        if time.monotonic() - self._seen_at < _RESTART_TIME:
            return []
        return [Rule.DNS_FAILS.problem(f"{here.UNIT}-dns.service is not running.", self._config.name, _FIX)]

    def _brief(self) -> None:
        """Write for the service whether it may change the records, and what the other machines see."""
        config = self._config
        states = call_for_each(config.others, self._ask, _TIMEOUT)
        # The lifetime begins before the request, so that a slow answer cannot extend the permission.
        expires = time.monotonic() + _BRIEFING_LIFETIME
        status = ask_own_status(config.run_path, _STATUS_TIMEOUT)
        Briefing(
            expires=expires,
            may_change=is_in_charge(status, [config.name, *config.others]),
            views={name: state.view for name, state in states.items() if state},
        ).write_to(here.DNS_BRIEFING)

    def _ask(self, name: str) -> State | None:
        """Return the state of another machine's service, or None without a valid answer."""
        if name not in self._machines:
            self._machines[name] = RepeatedChecks(self._config.applications[name], self._config.https_identity)
        try:
            return State.parse(self._machines[name].ask("dns", _TIMEOUT).content)
        except OSError, HTTPException:
            return None
