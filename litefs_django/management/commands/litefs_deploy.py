"""`manage.py litefs_deploy`: put the site on Debian or Ubuntu machines, and operate it from this computer."""

import json
import re
import sys
from importlib import import_module
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError, CommandParser

import litefs_django.management.unix_only  # noqa: F401
from litefs_django.deploy.commands.arguments import DJANGO_OPTIONS, Parser, refuse_foreign_options
from litefs_django.deploy.console import Console
from litefs_django.deploy.layout import RESULT
from litefs_django.management.base import LiteFSCommand, find_manage_py

# Each task runs in a new process, which imports only the module that it needs.
_LOCAL_TASKS = {
    "describe": "review.description",
    "find_pending": "review.pending",
}
_CHOOSES_SITE = re.compile("--(deployment|sett|setti|settin|setting|settings)(=|$)")


class Command(LiteFSCommand):
    help = "Deploys the site with ssh. The first time, name the domain and the machines."
    suppressed_base_arguments = DJANGO_OPTIONS

    def create_parser(self, prog_name: str, subcommand: str, **kwargs: Any) -> CommandParser:
        return Parser(super().create_parser(prog_name, subcommand, add_help=False, **kwargs))

    def handle(self, *, task: str | None, interactive: bool, **options: Any) -> None:
        if task is not None:
            self._run_task(task)
            return
        # A deploy runs many tasks, which should not spend their time on this import.
        from litefs_django.deploy.commands import dispatch

        refuse_foreign_options(options)
        _check_choice_of_site(options)
        console = Console(self.stdout, self.stderr, is_interactive=interactive, verbosity=self.verbosity)
        dispatch.run(console, options, find_manage_py("litefs_deploy").parent)

    def _run_task(self, name: str) -> None:
        """Run a step of a deploy that needs the site's settings. Its arguments and its result are JSON."""
        result = _find_task(name)(**json.load(sys.stdin))
        self.stdout.write(f"\n{RESULT}{json.dumps(result, default=str)}")


def _find_task(name: str) -> Any:
    if name in _LOCAL_TASKS:
        return getattr(import_module(f"litefs_django.deploy.{_LOCAL_TASKS[name]}"), name)
    from litefs_django.deploy.on_machine.tasks import TASKS

    if name not in TASKS:
        raise CommandError(f"This release has no task {name!r}.")
    return TASKS[name]


def _check_choice_of_site(options: dict[str, Any]) -> None:
    """Refuse options that only seem to choose a site. Django accepts an abbreviated --settings, and ignores it."""
    for argument in options.get("command", ()):
        if _CHOOSES_SITE.match(argument):
            raise CommandError(f"Write {argument} before `manage`, which passes all later arguments to its command.")
    module = options["settings"]
    if module not in (None, settings.SETTINGS_MODULE):
        raise CommandError(
            f"This command runs with {settings.SETTINGS_MODULE}, not {module}. Write --settings in full, or use "
            "--deployment."
        )
