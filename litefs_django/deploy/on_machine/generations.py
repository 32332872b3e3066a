"""The generations of this machine and of the others (../DESIGN.md, "Rules")."""

from __future__ import annotations

from contextlib import suppress
from http.client import HTTPException
from pathlib import Path

from litefs_django._litefs.errors import SupervisorError
from litefs_django._litefs.peers.applications import health_check
from litefs_django._litefs.peers.control import ask
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django._litefs.system.threads import call_for_each
from litefs_django.deploy import layout

_PEER_TIMEOUT = 1.0  # seconds


def read_text(path: Path) -> str:
    with suppress(FileNotFoundError):
        return path.read_text().strip()
    return ""


def read_number(path: Path) -> int:
    return int(read_text(path) or 0)


class Peers:
    """Asks the other machines for the newest generation. `is_known` is False until an answer can be trusted."""

    def __init__(self, config: SupervisorConfig) -> None:
        self._config = config
        self.newest = read_number(layout.NEWEST_GENERATION)
        self.is_known = not self._config.others

    def update(self) -> None:
        answers = call_for_each(self._config.others, self._ask, 2 * _PEER_TIMEOUT).values()
        found = [generation for generation in answers if generation is not None]
        self.newest = max([self.newest, *found])
        self.is_known = self.is_known or bool(found) or self._is_primary()

    def _ask(self, name: str) -> int | None:
        url, identity = self._config.applications[name], self._config.https_identity
        with (
            suppress(OSError, HTTPException, ValueError),
            health_check(url, "generation", _PEER_TIMEOUT, identity) as response,
        ):
            return 0 if response.status == 404 else int(response.read())
        return None

    def _is_primary(self) -> bool:
        """A node that was away during a deploy is not in sync, so it is not elected."""
        with suppress(SupervisorError):
            return bool(ask(self._config.run_path, "status", timeout=_PEER_TIMEOUT)["role"] == "primary")
        return False
