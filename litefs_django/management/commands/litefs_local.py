"""`manage.py litefs_local`: try the site on three nodes on this computer."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import Any

from django.core.management.base import CommandError, CommandParser

import litefs_django.management.unix_only  # noqa: F401
from litefs_django._litefs.errors import LiteFSError
from litefs_django._litefs.system.waiting import wait_for
from litefs_django.deploy.common import tracebacks
from litefs_django.deploy.console import Console
from litefs_django.deploy.local.nodes import answers
from litefs_django.deploy.local.workspace import NAMES, Workspace
from litefs_django.management.base import LiteFSCommand, find_manage_py

_TIMEOUT = 30.0  # seconds for a node to start, or to become the primary


class Command(LiteFSCommand):
    help = "Runs the site on three nodes on this computer, with a copy of its data, until Ctrl-C."

    def add_arguments(self, parser: CommandParser) -> None:
        actions = parser.add_subparsers(dest="action", metavar="ACTION", title="in another terminal, while it runs")
        actions.add_parser("status", help="Run litefs_status.")
        for name, text in (("kill", "Kill a node, as in a power cut."), ("start", "Start a node again.")):
            actions.add_parser(name, help=text).add_argument("node", choices=NAMES)
        manage = actions.add_parser("manage", help="Run a management command on the primary.")
        manage.add_argument("name", metavar="COMMAND")
        manage.add_argument("arguments", nargs=argparse.REMAINDER, metavar="...")
        actions.add_parser("prepare").add_argument("uploads", nargs="?")  # for the launcher

    def handle(self, *, action: str | None, **options: Any) -> None:
        if sys.platform != "linux":
            raise CommandError("LiteFS runs only on Linux. Use a virtual machine. litefs_deploy works without one.")
        from litefs_django.deploy.local.launcher import Launcher
        from litefs_django.deploy.local.preparing import prepare

        if action == "prepare":
            prepare(options["uploads"])
            return
        manage_py = find_manage_py("litefs_local")
        try:
            if action is None:
                console = Console(self.stdout, self.stderr, is_interactive=False, verbosity=self.verbosity)
                Launcher(manage_py, console, shows_whole_log=self.verbosity > 1).run()
            else:
                self._act(manage_py, action, options)
        except LiteFSError as error:
            raise CommandError(str(error) if self.verbosity > 1 else tracebacks.shorten(str(error))) from error
        except OSError as error:
            raise CommandError(f"{error.filename or 'This computer'}: {error.strerror or error}.") from error

    def _act(self, manage_py: Path, action: str, options: dict[str, Any]) -> None:
        from litefs_django.deploy.local import node_commands

        workspace = Workspace(manage_py)
        nodes = workspace.read()
        if action == "status":
            name = next((name for name, it in nodes.items() if answers(it.port, "/litefs/liveness")), NAMES[0])
            code = node_commands.run(workspace, name, ["litefs_status"])
            for stopped in (each for each in nodes if nodes[each].pid is None):
                self._say_down(stopped)
            sys.exit(f"{name} has stopped. Try again." if code is None else code)
        if action == "manage":
            sys.exit(node_commands.run_on_primary(workspace, [options["name"], *options["arguments"]], _TIMEOUT))
        name = options["node"]
        workspace.request(name, action)
        if action == "kill":
            self._say_down(name)
        elif wait_for(lambda: answers(nodes[name].port, "/litefs/liveness"), _TIMEOUT, pause=0.1):
            self.log(f"{name} serves at http://127.0.0.1:{nodes[name].port}/")
        else:
            raise CommandError(f"{name} does not serve yet. It may need a second node. See the log of litefs_local.")

    def _say_down(self, name: str) -> None:
        self.log(f"{name} is down. To start it again, run: python manage.py litefs_local start {name}")
