"""Runs the project on three nodes on this computer, with a copy of its data (../DESIGN.md, "The local cluster")."""

from __future__ import annotations

import os
import socket
import time
from contextlib import ExitStack, suppress
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from typing import NoReturn

from django.conf import settings

from litefs_django import conf
from litefs_django._litefs.install import build, requirements
from litefs_django._litefs.install.extras import missing_packages, pip_command
from litefs_django.deploy.common.site import local_databases
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.local import findings, log, nodes
from litefs_django.deploy.local.local_site import LocalSite
from litefs_django.deploy.local.node_setup import asgi_application, create_nodes
from litefs_django.deploy.local.nodes import Node
from litefs_django.deploy.local.startup import Startup, copy_site
from litefs_django.deploy.local.stop_signals import delayed_signals, ignore_signals, interrupt_on_signals
from litefs_django.deploy.local.workspace import NAMES, Address, Workspace

_FIRST_PORT = 8001
_WELCOME = """
The site runs on three nodes, with a copy of its data:

{urls}

In another terminal, try:

    python manage.py litefs_local status          # runs litefs_status
    python manage.py litefs_local kill {primary}       # the primary; another node takes over
    python manage.py litefs_local start {primary}
    python manage.py litefs_local manage createsuperuser

Ctrl-C stops the nodes, and deletes the copy. Their log follows.
"""


def launch(manage_py: Path, console: Console) -> None:
    """Run the nodes until Ctrl-C. Then stop them, and delete their files."""
    interrupt_on_signals()
    with suppress(KeyboardInterrupt), ExitStack() as stack:
        _check_requirements(console)
        binary = build.find_or_build(None, console.note)
        workspace = Workspace(manage_py)
        with delayed_signals():
            stack.enter_context(workspace.owned())
            stack.callback(ignore_signals)  # while the workspace is removed
        site = LocalSite(manage_py.parent, workspace.path)
        site.assume_readers(console)
        ports = dict(zip(NAMES, _reserve_ports(stack), strict=False))
        members = create_nodes(site, ports, binary)
        copy_site(site, console)
        # The cluster reports each file that is written from now on, so it comes after the copy. It comes before the
        # start, so that it also stops the nodes of a start that fails.
        cluster = _Cluster(site, members, workspace, console)
        stack.callback(cluster.stop)
        primary = Startup(site, members, console).run()
        cluster.serve(primary)


def _check_requirements(console: Console) -> None:
    """Raise DeployError if the settings or this computer cannot run the nodes."""
    if "default" not in local_databases():
        if "default" in findings.replaced_engines():
            raise DeployError(str(findings.as_replaced_engine(["default"], is_deployed=False)))
        raise DeployError(
            f'DATABASES["default"] in {settings.SETTINGS_MODULE} is no SQLite file, and LiteFS replicates only '
            "those. Choose other settings with --settings."
        )
    if conf.is_enabled():
        raise DeployError(
            f"{settings.SETTINGS_MODULE} turns LiteFS on with the setting LITEFS, as on a node. "
            'Choose the settings for development with --settings, or set LITEFS["ENABLED"] to False.'
        )
    if missing := requirements.missing_requirements(os.geteuid() == 0, allow_other=False):
        lines = "".join(f"\n- {requirement.missing}: {requirement.command}" for requirement in missing)
        raise DeployError(f"LiteFS needs FUSE, and this computer lacks:{lines}")
    servers = ["gunicorn", "uvicorn_worker"] if asgi_application() else ["gunicorn"]
    if packages := [*missing_packages("raft"), *(name for name in servers if find_spec(name) is None)]:
        raise DeployError(f'The nodes need more packages, which the extra "local" has. Run: {pip_command(packages)}')
    if asgi_application() and not any(map(find_spec, ("websockets", "wsproto"))):
        console.note(f"Warning: WebSockets need another package. Run: {pip_command(['websockets'])}")


class _Cluster:
    """Reports the changes of the running nodes, and takes the requests of other terminals."""

    def __init__(self, site: LocalSite, members: dict[str, Node], workspace: Workspace, console: Console) -> None:
        self._site = site
        self._nodes = members
        self._workspace = workspace
        self._console = console
        self._written = findings.WrittenFiles(site)

    def _publish(self) -> None:
        addresses = {}
        for name, node in self._nodes.items():
            pid = node.process.pid if node.process else None
            addresses[name] = Address(node.port, pid, str(node.directory), dict(node.variables))
        self._workspace.publish(addresses)

    def serve(self, first_primary: Node) -> NoReturn:
        """Print the nodes' addresses and their log, and follow the requests of other terminals."""
        self._publish()
        workers = self._site.deploy.workers
        if workers:
            self._console.note(f"\nWorkers on the primary: {'; '.join(workers)}")
        urls = "\n".join(f"    {name}  {node.url}/" for name, node in self._nodes.items())
        self._console.note(_WELCOME.format(urls=urls, primary=first_primary.name))
        roles = log.Roles(first_primary.name, has_workers=bool(workers))
        for node in self._nodes.values():
            node.reword = None if self._console.verbosity > 1 else log.for_developer
            node.show = True
        while True:
            for name, node in self._nodes.items():
                code = node.take_exit_code()
                if code is not None:
                    self._console.note(f"{node.last_lines()}{name} has ended ({nodes.exit_reason(code)}).")
                    self._publish()
            for name, action in self._workspace.requests():
                self._act(self._nodes[name], action)
            running = {name: node.mount_path for name, node in self._nodes.items() if node.is_running()}
            if change := roles.update(nodes.find_primary(running), running):
                self._console.note(change)
            if self._written.is_due():
                self._report_written()
            time.sleep(0.1)

    def _report_written(self) -> None:
        if text := self._written.report():
            self._console.note(text)

    def _act(self, node: Node, action: str) -> None:
        with delayed_signals():
            if action == "kill" and node.is_running():
                node.kill()
                nodes.release_shared(self._site.disks[node.name].copy_of(Path("/")))
                self._console.note(f"{node.name} was killed.")
            elif action == "start" and not node.is_running():
                node.start()
                self._console.note(f"{node.name} starts again.")
        self._publish()

    def stop(self) -> None:
        ignore_signals()
        for node in self._nodes.values():
            node.show = False
        try:
            self._report_written()
        finally:  # the workspace is removed next, also if the output is closed
            with suppress(OSError):  # the nodes must also stop on a full disk
                self._workspace.withdraw()
            for problem in nodes.stop_all([node for node in self._nodes.values() if node.is_running()]):
                self._console.note(problem)


def _reserve_ports(stack: ExitStack) -> list[int]:
    """Return the first free ports. Until `stack` closes, the cluster of another project skips them."""

    def reserve(port: int) -> bool:
        # The server's socket only tests the port, and is closed at once. The lock stays.
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            lock = stack.enter_context(socket.socket(socket.AF_UNIX))
            lock.bind(f"\0litefs_local {port}")  # only one process can bind this abstract name
            return True
        return False

    return list(islice(filter(reserve, range(_FIRST_PORT, 65536)), len(NAMES)))
