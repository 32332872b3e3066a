"""Runs the steps of a rehearsal in isolation, and tells a fault of the release from a step that cannot be tried."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from django.template.defaultfilters import filesizeformat

from litefs_django.deploy import layout
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.isolation.rules import ISOLATED_PYTHON, Isolation
from litefs_django.deploy.on_machine.trial import try_server

_PATIENCE = 60.0  # seconds after which a refusal ends a command, which may be waiting for a service in a loop


class NeedsOnlineSettings(Exception):
    """The site has failed, perhaps because its settings could not fetch a secret."""


class IsolatedSite:
    """`databases` is the directory of the copies. `untried` has a sentence for each step without a valid result."""

    def __init__(self, databases: Path, temporary: Path, *, has_online_settings: bool) -> None:
        self._databases = databases
        self._isolation = Isolation(temporary, [databases], has_online_settings=has_online_settings)
        self._variables = layout.offline_variables(databases) | self._isolation.variables() | {layout.REHEARSAL: "1"}
        self.untried: list[str] = []
        self.is_migrated = False

    def migrate(self) -> None:
        """Raise DeployError if the migrations fail for a reason of their own."""
        self.is_migrated = self._manage("litefs_migrate", "--verbosity=0")
        refusals = self._isolation.refusals()
        reasons: dict[str, str] = {}
        for each in refusals:
            if each.migration:
                reasons.setdefault(each.migration, each.reason)
        self.untried += [f"{name} was not tried, because {reason}." for name, reason in reasons.items()]
        if self.is_migrated:
            return
        if reasons:
            self.untried.append("the trial has ended early, so later migrations and the page were not tried either.")
            return
        self._check_settings()
        # The caller has loaded the same site and its migrations without isolation.
        if refusals and not self._manage("showmigrations", output=subprocess.DEVNULL):
            self.untried.append(f"the migrations were not tried, because at the site's start {refusals[-1].reason}.")
            return
        raise DeployError("The migrations fail on a copy of the database.")

    def find_flaws(self, release: Path, domain: str, path: str) -> dict[str, str]:
        """Request the page. Raise DeployError if it fails for a reason of its own."""
        if not self.is_migrated:
            return {}
        known = len(self._isolation.refusals())
        try:
            flaws = try_server(release, domain, path, self._variables)
        except DeployError:
            if not self._excuse_page(path, known):
                raise
            return {}
        if flaws and self._excuse_page(path, known):
            return {}
        return flaws

    def _excuse_page(self, path: str, known: int) -> bool:
        """Return True if the isolation may have caused the page's failure. The first `known` refusals are older."""
        new = self._isolation.refusals()[known:]
        if not new and not self.untried:
            self._check_settings()
            return False
        reason = new[-1].reason if new else "it may need the result of that migration"
        self.untried.append(f"the page {path} was not tried, because {reason}.")
        return True

    def _check_settings(self) -> None:
        if self._isolation.need_of_settings():
            raise NeedsOnlineSettings

    def _manage(self, *arguments: str, output: int | None = None) -> bool:
        """Return True on success. Stop the command before it fills the disk of the running site."""
        free = filesizeformat(shutil.disk_usage(self._databases).free)
        command = [*ISOLATED_PYTHON, "manage.py", *arguments]
        variables = os.environ | self._variables
        deadline = time.time() + _PATIENCE
        with subprocess.Popen(command, env=variables, stdout=output or sys.stderr, stderr=output) as process:
            while process.poll() is None:
                if shutil.disk_usage(self._databases).free < layout.SPARE_SPACE:
                    process.kill()
                    raise DeployError(f"The migrations need more than the {free} that the disk has free.")
                if (self._isolation.last_refusal_time() or 0) > deadline:
                    process.kill()
                with suppress(subprocess.TimeoutExpired):
                    process.wait(0.05)
        return process.returncode == 0
