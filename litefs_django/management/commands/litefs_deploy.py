"""`manage.py litefs_deploy`: put the site on Debian or Ubuntu machines, and operate it from this computer."""

from __future__ import annotations

import argparse
import json
import re
import sys
import tempfile
from dataclasses import fields
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError, CommandParser

from litefs_django.deploy import daily
from litefs_django.deploy.command import Deployment
from litefs_django.deploy.console import Console
from litefs_django.deploy.first_settings import FirstArguments
from litefs_django.deploy.layout import RESULT
from litefs_django.deploy.on_machine.tasks import TASKS
from litefs_django.deploy.settings_file import choose_deployment
from litefs_django.management.base import LiteFSCommand, add_noinput_argument

_FOR_DEPLOYED_SITES = ("rollback", "status", "logs", "manage", "shrink")


class Command(LiteFSCommand):
    help = "Deploys the site with ssh. The first time, name the domain and the machines."

    def add_arguments(self, parser: CommandParser) -> None:
        first = parser.add_argument_group("the first time")
        first.add_argument("domain", nargs="?", metavar="DOMAIN", help="Like www.example.com.")
        first.add_argument("machines", nargs="*", metavar="MACHINE", help="As for ssh, like root@203.0.113.1.")
        first.add_argument("--witness", metavar="MACHINE", help="A third machine, which votes but stores no data.")
        first.add_argument("--backup", metavar="URL", help="Like s3://my-bucket/mysite.")
        first.add_argument(
            "--dns",
            metavar="PROVIDER",
            help="Your DNS provider, like hetzner. The machines then manage the domain's records.",
        )
        first.add_argument("--balancer", action="store_true", help="The domain points to a load balancer.")
        first.add_argument(
            "--base-settings",
            metavar="MODULE",
            help="The site's settings for production, if the command does not find them. Unlike --settings, they get "
            "the variables of .env.production.",
        )
        first.add_argument(
            "--copy-data",
            action=argparse.BooleanOptionalAction,
            help="Start with this computer's database and uploaded files. Default: ask.",
        )
        parser.add_argument("--deployment", metavar="NAME", help="Another site than production, like staging.")
        parser.add_argument(
            "--replace-secrets",
            action="store_true",
            help="Let the environment file remove variables, return to earlier values, or change SECRET_KEY.",
        )
        add_noinput_argument(parser, "Continue without asking.")
        action = parser.add_mutually_exclusive_group()
        action.add_argument("--dry-run", action="store_true", help="Print the files, and check the machines.")
        action.add_argument(
            "--keep-serving",
            action="store_true",
            help="Let the old release serve during the migrations. It must work with the new tables.",
        )
        action.add_argument("--rollback", action="store_true", help="Go back to the release before.")
        action.add_argument("--status", action="store_true", help="Show the releases and the state of the nodes.")
        action.add_argument(
            "--logs", action="store_true", help="Show the logs of all nodes; in a terminal, until Ctrl-C."
        )
        action.add_argument(
            "--manage",
            nargs=argparse.REMAINDER,
            help="Run this management command, with its arguments, on the primary.",
        )
        action.add_argument(
            "--shrink", nargs="?", const="default", metavar="ALIAS", help="Return a database's free space to the disks."
        )
        action.add_argument("--task", choices=TASKS, help=argparse.SUPPRESS)

    def handle(self, *, task: str | None, interactive: bool, **options: Any) -> None:
        if task is not None:
            result = TASKS[task](**json.load(sys.stdin))
            self.stdout.write(f"\n{RESULT}{json.dumps(result, default=str)}")
            return
        console = Console(self.stdout, self.stderr, is_interactive=interactive, verbosity=self.verbosity)
        try:
            with tempfile.TemporaryDirectory() as temporary:
                code = _run(console, options, Path(temporary).resolve())
        except KeyboardInterrupt:
            if not options["logs"]:
                raise CommandError("Interrupted. Run the command again to continue.", returncode=130) from None
        except OSError as error:
            raise CommandError(f"{error.filename or 'This computer'}: {error.strerror or error}.") from error
        else:
            if code:
                sys.exit(code)


def _run(console: Console, options: dict[str, Any], temporary: Path) -> int:
    """Return the exit code."""
    _check_choice_of_site(options)
    file = choose_deployment(_find_manage_py().parent, options["deployment"])
    deployment = Deployment(file, _first_arguments(options), console, temporary, is_named=bool(options["deployment"]))
    if options["manage"] is not None:
        return daily.manage(deployment.cluster, options["manage"])
    if options["status"]:
        return daily.show_status(deployment.cluster, console)
    if options["logs"]:
        daily.show_logs(deployment.cluster, console, follows=sys.stdout.isatty())
    elif options["rollback"]:
        deployment.roll_back()
    elif options["shrink"] is not None:
        deployment.shrink(options["shrink"])
    elif options["dry_run"]:
        deployment.dry_run()
    else:
        deployment.deploy(
            copies_data=options["copy_data"],
            keeps_serving=options["keep_serving"],
            replaces_secrets=options["replace_secrets"],
        )
    return 0


def _check_choice_of_site(options: dict[str, Any]) -> None:
    """Refuse options that only seem to choose a site. Django accepts an abbreviated --settings, and ignores it."""
    if misplaced := [it for it in options["manage"] or () if re.match("--(deployment|sett(i|in|ings?)?)(=|$)", it)]:
        raise CommandError(f"Write {misplaced[0]} before --manage, which passes all later arguments to its command.")
    if (module := options["settings"]) not in (None, settings.SETTINGS_MODULE):
        raise CommandError(
            f"This command runs with {settings.SETTINGS_MODULE}, not {module}. Write --settings in full, or use "
            "--deployment."
        )


def _find_manage_py() -> Path:
    script = Path(sys.argv[0])
    path = (script if script.name == "manage.py" else Path("manage.py")).resolve()
    if not path.is_file():
        raise CommandError("litefs_deploy needs the project's manage.py. Run it in that file's directory.")
    return path


def _first_arguments(options: dict[str, Any]) -> FirstArguments | None:
    values = {each.name: options[each.name] for each in fields(FirstArguments)}
    if not any(values.values()):
        return None
    if later := [name for name in _FOR_DEPLOYED_SITES if options[name] not in (None, False)]:
        raise CommandError(f"--{later[0].replace('_', '-')} takes the machines from litefs_settings.py.")
    if not options["machines"]:
        example = f', like LITEFS_DEPLOY["DNS"] = {json.dumps(options["dns"])}' * bool(options["dns"])
        raise CommandError(
            f"Name the domain, and then the machines. Later, change these values in litefs_settings.py{example}."
        )
    return FirstArguments(**values)
