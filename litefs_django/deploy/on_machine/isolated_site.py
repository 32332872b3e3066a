"""Runs the steps of a rehearsal in isolation, and tells a fault of the release from a step that cannot be tried.

The isolation *refuses* calls that would reach anything outside the copies, such as a mail server. A step that fails
after a refusal may work in production, so it does not stop the deploy (../DESIGN.md, "A rehearsal that cannot run").
"""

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
from litefs_django.deploy.on_machine.trial import Page, try_server

_PATIENCE = 60.0  # seconds after which a refusal ends a command, which may be waiting for a service in a loop
_POLL_INTERVAL = 0.05


class NeedsOnlineSettings(Exception):
    """The site has failed, perhaps because its settings could not fetch a secret."""


class IsolatedSite:
    """The site on the copies in the directory `databases`.

    Call `migrate` first, and then `find_flaws`, which depends on its result. Both may raise NeedsOnlineSettings.
    """

    def __init__(self, databases: Path, temporary: Path, *, has_online_settings: bool) -> None:
        self._databases = databases
        self._isolation = Isolation(temporary, [databases], has_online_settings=has_online_settings)
        self._variables = layout.offline_variables(databases) | self._isolation.variables() | {layout.REHEARSAL: "1"}
        self.untried: list[str] = []  # a sentence for each step without a valid result
        self.is_migrated = False  # all migrations have run, perhaps with a refusal that they have caught

    def migrate(self) -> None:
        """Migrate the copies. Raise DeployError if the migrations fail for a reason of their own."""
        self.is_migrated = self._manage("litefs_migrate", "--verbosity=0")
        refusals = self._isolation.refusals()
        reasons: dict[str, str] = {}  # the first one of each migration
        for refusal in refusals:
            if refusal.migration:
                reasons.setdefault(refusal.migration, refusal.reason)
        self.untried += [f"{name} was not tried, because {reason}." for name, reason in reasons.items()]
        if self.is_migrated:
            return
        if reasons:
            self.untried.append("the rehearsal ended early, so later migrations and the page were not tried either.")
            return
        self._rule_out_settings()
        if refusals:
            # The caller has loaded the same site and its migrations, so only the isolation can make this fail.
            can_start = self._manage("showmigrations", is_quiet=True)
            if not can_start:
                reason = refusals[-1].reason
                self.untried.append(f"the migrations were not tried, because at the site's start {reason}.")
                return
        raise DeployError("The migrations fail on a copy of the database.")

    def find_flaws(self, page: Page) -> dict[str, str]:
        """Request the page, and return its flaws. Raise DeployError if it fails for a reason of its own."""
        if not self.is_migrated:
            return {}
        refusals_before = len(self._isolation.refusals())
        try:
            flaws = try_server(page, self._variables)
        except DeployError:
            excuse = self._find_excuse(refusals_before)
            if excuse is None:
                raise
        else:
            excuse = self._find_excuse(refusals_before) if flaws else None
            if excuse is None:
                return flaws
        self.untried.append(f"the page {page.path} was not tried, because {excuse}.")
        return {}

    def _find_excuse(self, refusals_before: int) -> str | None:
        """Return how the isolation may have caused the page's failure, or None."""
        new_refusals = self._isolation.refusals()[refusals_before:]
        if new_refusals:
            return new_refusals[-1].reason
        if self.untried:
            return "it may need the result of that migration"
        self._rule_out_settings()
        return None

    def _rule_out_settings(self) -> None:
        """After a failure, raise NeedsOnlineSettings if the isolation has refused something to the settings."""
        if self._isolation.need_of_settings():
            raise NeedsOnlineSettings

    def _manage(self, *arguments: str, is_quiet: bool = False) -> bool:
        """Run manage.py, and return True on success. Stop it before it fills the disk of the running site."""
        free = filesizeformat(shutil.disk_usage(self._databases).free)
        command = [*ISOLATED_PYTHON, "manage.py", *arguments]
        variables = os.environ | self._variables
        # This uses the wall clock, because the time of a refusal is that of a file.
        end_of_patience = time.time() + _PATIENCE
        # The task's own stdout is for its result.
        output = subprocess.DEVNULL if is_quiet else sys.stderr
        with subprocess.Popen(command, env=variables, stdout=output, stderr=output) as process:
            while process.poll() is None:
                if shutil.disk_usage(self._databases).free < layout.SPARE_SPACE:
                    process.kill()
                    raise DeployError(f"The migrations need more than the {free} that the disk has free.")
                refused_at = self._isolation.last_refusal_time()
                if refused_at is not None and refused_at > end_of_patience:
                    process.kill()
                with suppress(subprocess.TimeoutExpired):
                    process.wait(_POLL_INTERVAL)
        return process.returncode == 0
