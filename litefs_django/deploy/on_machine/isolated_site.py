"""Runs the steps of a rehearsal in isolation, and tells a fault of the release from a step that cannot be tried.

The isolation *refuses* calls that would reach anything outside the copies, such as a mail server. A step that fails
after a refusal may work in production, so it does not stop the deploy (../DESIGN.md, "A rehearsal that cannot run").
"""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from django.conf import settings
from django.template.defaultfilters import filesizeformat

from litefs_django.deploy import layout
from litefs_django.deploy.common.visit import Get
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.isolation.rules import ISOLATED_PYTHON, Isolation, RefusedCall
from litefs_django.deploy.on_machine import admin_visit
from litefs_django.deploy.on_machine.trial import Page, check_page, running_server

_REFUSAL_TIMEOUT = 60.0  # seconds after which a refusal ends a command, which may be waiting for a service in a loop
_POLL_INTERVAL = 0.05


class NeedsOnlineSettings(Exception):
    """The site has failed, perhaps because its settings could not fetch a secret."""


class IsolatedSite:
    """The site on the copies in the directory `databases`.

    If migrations are pending, call `migrate` first. Each public method may raise NeedsOnlineSettings.
    """

    def __init__(self, databases: Path, temporary: Path, *, has_online_settings: bool) -> None:
        self._databases = databases
        self._isolation = Isolation(temporary, [databases], has_online_settings=has_online_settings)
        self._variables = layout.offline_variables(databases) | self._isolation.variables() | {layout.REHEARSAL: "1"}
        self.untried: list[str] = []  # a sentence for each step without a valid result
        self.is_migrated = True  # no migration is left, but one may have caught a refusal
        self._has_untried_migration = False

    def migrate(self) -> None:
        """Migrate the copies. Raise DeployError if the migrations fail for a reason of their own."""
        self.is_migrated = self._manage("litefs_migrate", "--verbosity=0")
        refusals = self._isolation.refusals()
        reasons: dict[str, str] = {}  # the first one of each migration
        for refusal in refusals:
            if refusal.migration:
                reasons.setdefault(refusal.migration, refusal.reason)
        self.untried += [f"{name} was not tried, because {reason}." for name, reason in reasons.items()]
        self._has_untried_migration = bool(reasons)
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
        """Request the page and the admin, and return the page's flaws. Raise DeployError for a fault of the site."""
        with self._serving(page) as get:
            if get is None:
                return {}
            flaws = self._attempt(f"the page {page.path}", partial(check_page, get, page))
            self._refuse_faults(get, page, is_page_tried=True)
            return flaws

    def visit(self, page: Page, *, is_page_tried: bool) -> None:
        """Request the page and the admin. Raise DeployError for a fault of the site."""
        with self._serving(page) as get:
            if get is not None:
                self._refuse_faults(get, page, is_page_tried=is_page_tried)

    @contextmanager
    def _serving(self, page: Page) -> Iterator[Get | None]:
        """Run the server. Yield None if the isolation has prevented the migrations or its start."""
        known = len(self._isolation.refusals())  # the migrations have survived these
        with ExitStack() as stack:
            try:
                get = stack.enter_context(running_server(page, self._variables)) if self.is_migrated else None
            except DeployError:
                self._rule_out_settings()
                excuse = self._find_excuse(self._isolation.refusals()[known:])
                if excuse is None:
                    raise
                self.untried.append(f"the pages were not tried, because at the server's start {excuse}.")
                get = None
            yield get

    def _refuse_faults(self, get: Get, page: Page, *, is_page_tried: bool) -> None:
        """Visit the page and the admin, without and with a login. Raise DeployError with all faults.

        With `is_page_tried`, another step judges the page that visitors get.
        """
        if not page.path or admin_visit.CHECK in settings.SILENCED_SYSTEM_CHECKS:
            return
        paths = [path for path in admin_visit.admin_paths() if path != page.path]
        if not is_page_tried or not admin_visit.find_faults(get, page, "a visitor"):
            paths.insert(0, page.path)
        visitors = {"a visitor": get}
        faults: dict[str, str] = {}
        if admin_visit.has_login():
            if superuser := admin_visit.log_in(get, page.domain):
                visitors["a superuser"] = superuser
                faults = {text: text for text in admin_visit.find_cookie_faults(page.domain)}
            else:
                self.untried.append("the login was not tried, because no superuser could be created and logged in.")
        for role, get_as in visitors.items():
            for path in paths:
                step = partial(admin_visit.find_faults, get_as, page._replace(path=path), role)
                faults |= self._attempt(f"the page {path}", step)
        if faults:
            listed = "".join(f"\n- {text}" for text in faults.values())
            raise DeployError(
                f"({admin_visit.CHECK}) The release fails on a copy of the database:{listed}\nCorrect the site. To "
                f'deploy it as it is, add "{admin_visit.CHECK}" to SILENCED_SYSTEM_CHECKS in {layout.SETTINGS_FILE}.'
            )

    def _attempt(self, subject: str, step: Callable[[], dict[str, str]]) -> dict[str, str]:
        """Return the flaws that `step` finds, or raise its error, unless the isolation may have caused them."""
        before = len(self._isolation.attempts())
        try:
            flaws = step()
        except DeployError:
            excuse = self._find_excuse(self._isolation.attempts()[before:])
            if excuse is None:
                raise
        else:
            excuse = self._find_excuse(self._isolation.attempts()[before:]) if flaws else None
            if excuse is None:
                return flaws
        sentence = f"{subject} was not tried, because {excuse}."
        if sentence not in self.untried:
            self.untried.append(sentence)
        return {}

    def _find_excuse(self, new_refusals: list[RefusedCall]) -> str | None:
        """Return how the isolation may have caused a failure, or None."""
        if new_refusals:
            return new_refusals[-1].reason
        if self._has_untried_migration:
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
        refusal_deadline = time.time() + _REFUSAL_TIMEOUT
        # The task's own stdout is for its result.
        output = subprocess.DEVNULL if is_quiet else sys.stderr
        with subprocess.Popen(command, env=variables, stdout=output, stderr=output) as process:
            while process.poll() is None:
                if shutil.disk_usage(self._databases).free < layout.SPARE_SPACE:
                    process.kill()
                    raise DeployError(f"The migrations need more than the {free} that the disk has free.")
                refused_at = self._isolation.last_refusal_time()
                if refused_at is not None and refused_at > refusal_deadline:
                    process.kill()
                with suppress(subprocess.TimeoutExpired):
                    process.wait(_POLL_INTERVAL)
        return process.returncode == 0
