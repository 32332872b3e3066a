"""`manage.py litefs_local`: try the site on three nodes on this computer."""

import argparse
import sys
from typing import Any

from django.core.management.base import CommandError, CommandParser

import litefs_django.management.unix_only  # noqa: F401
from litefs_django.deploy.common import tracebacks
from litefs_django.deploy.console import Console
from litefs_django.deploy.local.nodes import answers
from litefs_django.deploy.local.workspace import NAMES, Workspace
from litefs_django.management.base import LiteFSCommand, find_manage_py
from litefs_django.system.errors import LiteFSError
from litefs_django.system.waiting import wait_for

_LIVENESS = "/litefs/liveness"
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
        from litefs_django.deploy.local.launcher import launch
        from litefs_django.deploy.local.preparing import prepare

        if action == "prepare":
            prepare(options["uploads"])
            return
        manage_py = find_manage_py("litefs_local")
        try:
            if action is None:
                launch(manage_py, Console(self.stdout, self.stderr, is_interactive=False, verbosity=self.verbosity))
            else:
                self._act(Workspace(manage_py), action, options)
        except LiteFSError as error:
            raise CommandError(str(error) if self.verbosity > 1 else tracebacks.shorten(str(error))) from error
        except OSError as error:
            raise CommandError(f"{error.filename or 'This computer'}: {error.strerror or error}.") from error

    def _act(self, workspace: Workspace, action: str, options: dict[str, Any]) -> None:
        """Run an action of another terminal on the running cluster."""
        from litefs_django.deploy.local import node_commands

        nodes = workspace.read()
        if action == "status":
            live = (name for name, node in nodes.items() if answers(node.port, _LIVENESS))
            name = next(live, NAMES[0])
            code = node_commands.run(workspace, name, ["litefs_status"])
            for other, node in nodes.items():
                if node.pid is None:
                    self._say_down(other)
            sys.exit(f"{name} has stopped. Try again." if code is None else code)
        elif action == "manage":
            sys.exit(node_commands.run_on_primary(workspace, [options["name"], *options["arguments"]], _TIMEOUT))
        elif action == "kill":
            workspace.request(options["node"], action)
            self._say_down(options["node"])
        else:
            workspace.request(options["node"], action)
            self._wait_for_server(options["node"], nodes[options["node"]].port)

    def _wait_for_server(self, name: str, port: int) -> None:
        if not wait_for(lambda: answers(port, _LIVENESS), _TIMEOUT, pause=0.1):
            raise CommandError(f"{name} does not serve yet. It may need a second node. See the log of litefs_local.")
        self.log(f"{name} serves at http://127.0.0.1:{port}/")

    def _say_down(self, name: str) -> None:
        self.log(f"{name} is down. To start it again, run: python manage.py litefs_local start {name}")
