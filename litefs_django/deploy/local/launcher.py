"""Runs the project on three nodes on this computer, with a copy of its data (../DESIGN.md, "The local cluster")."""

from __future__ import annotations

import json
import os
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from typing import NoReturn

from django.conf import settings

from litefs_django import conf
from litefs_django._litefs.config.settings import DIRECTORIES_DATABASE
from litefs_django._litefs.databases.mount import LiteFSMount
from litefs_django._litefs.errors import MountError
from litefs_django._litefs.install import build, requirements
from litefs_django._litefs.install.extras import missing_packages, pip_command
from litefs_django._litefs.system.json_records import from_json
from litefs_django._litefs.system.waiting import wait_for
from litefs_django.deploy import layout
from litefs_django.deploy.common.site import copy_database, local_databases
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.local import disks, findings, log, nodes, not_copied
from litefs_django.deploy.local.local_site import LocalSite
from litefs_django.deploy.local.node_setup import IMPORTED, asgi_application, create_nodes
from litefs_django.deploy.local.nodes import Node, NodeError
from litefs_django.deploy.local.preparing import FINDINGS, NOT_UPLOADS
from litefs_django.deploy.local.workspace import NAMES, Address, Workspace
from litefs_django.deploy.local.written_files import WrittenFiles
from litefs_django.deploy.on_machine.site_files.moving import SQLITE_SUFFIXES
from litefs_django.deploy.review.findings import Finding

_FIRST_PORT = 8001
_LAST_LINES = 10  # of a node that has failed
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


class Launcher:
    def __init__(self, manage_py: Path, console: Console, *, shows_whole_log: bool) -> None:
        self._manage_py = manage_py
        self._console = console
        self._workspace = Workspace(manage_py)
        self._directory = self._workspace.path
        self._offline = self._directory / NAMES[0] / "offline"
        self._shows_whole_log = shows_whole_log
        self._databases = local_databases()
        self._nodes: dict[str, Node] = {}
        self._written: WrittenFiles | None = None

    def run(self) -> None:
        """Return after Ctrl-C."""
        nodes.interrupt_on_signals()
        with suppress(KeyboardInterrupt), ExitStack() as stack:
            self._check()
            binary = build.find_or_build(None, self._console.note)
            with nodes.delayed_signals():
                stack.enter_context(self._workspace.owned())
                stack.callback(self._stop)
            site = LocalSite(self._manage_py.parent, self._directory)
            site.assume_readers(self._console)
            ports = dict(zip(NAMES, _reserve_ports(stack), strict=False))
            self._nodes = {node.name: node for node in create_nodes(site, self._directory, ports, binary)}
            primary = self._set_up(site)
            self._publish()
            if site.deploy.workers:
                self._console.note(f"\nWorkers on the primary: {'; '.join(site.deploy.workers)}")
            urls = "\n".join(f"    {name}  {node.url}/" for name, node in self._nodes.items())
            self._console.note(_WELCOME.format(urls=urls, primary=primary.name))
            self._serve(log.Roles(primary.name, has_workers=bool(site.deploy.workers)))

    def _set_up(self, site: LocalSite) -> Node:
        """Return the primary. Also print the findings after a failure, which they may explain."""
        if site.shared:
            site.check_shared()
        if site.deployment_error:
            self._console.note(f"Warning: the nodes ignore {layout.SETTINGS_FILE}. {site.deployment_error}")
        if site.online_reason:
            self._console.note(
                f"Warning: {layout.SETTINGS_FILE} was loaded with the network and production's secrets, because "
                f"{site.online_reason}."
            )
        with self._console.step("Copying the project and its data"):
            linked = self._copy(site)
        self._written = WrittenFiles(site, self._directory)
        if site.shared:
            self._console.note(f"The nodes share: {', '.join(sorted(site.shared))}.")
        self._console.note(f"{not_copied.describe(site, linked)}\n\n")
        try:
            with self._console.step("Migrating, and starting three nodes"):
                if site.shared:  # a node's mount would hide the files
                    self._prepare(site)
                    self._start_nodes()
                else:
                    self._start_nodes()
                    self._prepare(site)  # while the nodes elect their primary
                return self._start_servers()
        finally:
            self._print_findings(site)

    def _start_nodes(self) -> None:
        with nodes.delayed_signals():
            for node in self._nodes.values():
                node.start(ends_with_thread=True)

    def _check(self) -> None:
        if "default" not in self._databases and "default" in findings.replaced_engines():
            raise DeployError(str(findings.as_replaced_engine(["default"], is_deployed=False)))
        if "default" not in self._databases:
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
            lines = "".join(f"\n- {each.missing}: {each.command}" for each in missing)
            raise DeployError(f"LiteFS needs FUSE, and this computer lacks:{lines}")
        servers = ["gunicorn", "uvicorn_worker"] if asgi_application() else ["gunicorn"]
        if packages := [*missing_packages("raft"), *(name for name in servers if find_spec(name) is None)]:
            raise DeployError(
                f'The nodes need more packages, which the extra "local" has. Run: {pip_command(packages)}'
            )
        if asgi_application() and not any(map(find_spec, ("websockets", "wsproto"))):
            self._console.note(f"Warning: WebSockets need another package. Run: {pip_command(['websockets'])}")

    def _copy(self, site: LocalSite) -> list[Path]:
        """Return the directories that the nodes can only read."""
        for name in NAMES:
            for directory in ("static", "tmp"):
                (self._directory / name / directory).mkdir(parents=True)
        self._offline.mkdir()
        for alias, path in self._databases.items():
            if path.is_file():
                copy_database(path, self._offline / f"{alias}.sqlite3")
        databases = [Path(f"{path}{end}") for path in self._databases.values() for end in ("", *SQLITE_SUFFIXES)]
        targets = [disks.Disk(self._directory / name, site.places) for name in NAMES]
        linked = disks.fill(targets, without=[*databases, self._directory], writable=site.data_directories)
        for disk in targets:
            disk.link_static(site.directory, site.deploy.shared_directories)
        return linked

    def _prepare(self, site: LocalSite) -> None:
        disk = disks.Disk(self._directory / NAMES[0], site.places)
        uploads = [str(disk.copy_of(site.uploads))] if site.uploads else []
        try:
            output = self._nodes[NAMES[0]].manage(
                "litefs_local", "prepare", *uploads, LITEFS_OFFLINE_PATH=str(self._offline)
            )
        except NodeError as error:
            reason = str(error).partition("\n")[2].removeprefix("CommandError: ")
            if set(findings.replaced_engines()) - set(site.engines):
                reason = f"{reason.rstrip()}\nThe site may need its own ENGINE. See litefs_django.W117."
            raise DeployError(f"The site fails with the settings of a node:\n{reason}") from error
        if output.strip():
            self._console.note(output.rstrip())
        if site.uploads and os.path.exists(self._offline / NOT_UPLOADS):
            # A machine has no local copy of its uploads.
            kept = json.loads((self._offline / NOT_UPLOADS).read_text())
            for name in NAMES:
                disks.Disk(self._directory / name, site.places).empty(site.uploads, kept)
        for path in site.shared.values():
            for name in NAMES:
                disks.Disk(self._directory / name, site.places).empty(path, ())

    def _print_findings(self, site: LocalSite) -> None:
        found = list(findings.of_settings(site))
        with suppress(FileNotFoundError):  # the site does not load
            found += [from_json(Finding, each) for each in json.loads((self._offline / FINDINGS).read_text())]
        if text := findings.summarize(found, site):
            self._console.note(text)

    def _start_servers(self) -> Node:
        """Return the primary. The servers start when all nodes have the data."""
        for alias in self._databases:
            self._import(alias)
        if os.path.exists(self._offline / DIRECTORIES_DATABASE.name):
            self._import(DIRECTORIES_DATABASE.alias)
        (self._directory / IMPORTED).touch()
        for node in self._nodes.values():
            node.wait_until_it_answers("/litefs/readiness")
        return self._wait_for_primary()

    def _import(self, alias: str) -> None:
        file = self._offline / f"{alias}.sqlite3"
        for is_last in (False, False, True):
            primary = self._wait_for_primary()
            try:
                primary.manage("litefs_import", "--noinput", "--", str(primary.mount_path / file.name), str(file))
                break
            except NodeError:
                if is_last or primary is self._wait_for_primary():  # on a busy computer, the primary can change
                    raise
        file.unlink()

        def is_replicated() -> bool:
            with suppress(MountError):
                return len({LiteFSMount(node.mount_path).position(file.name) for node in self._running()}) == 1
            return False

        if not wait_for(is_replicated, nodes.START_TIMEOUT, pause=0.05):
            raise self._as_timeout("have not copied the database")

    def _wait_for_primary(self) -> Node:
        def find() -> Node | None:
            return next((node for node in self._running() if nodes.is_primary(node.mount_path)), None)

        if primary := wait_for(find, nodes.START_TIMEOUT, pause=0.05):
            return primary
        raise self._as_timeout("have not elected a primary")

    def _running(self) -> Iterator[Node]:
        return map(Node.running, self._nodes.values())

    def _as_timeout(self, problem: str) -> NodeError:
        lines = "".join(map(_last_lines, self._nodes.values()))
        return NodeError(f"{lines}The nodes {problem} within {nodes.START_TIMEOUT:.0f} s.")

    def _publish(self) -> None:
        addresses = {
            name: Address(node.port, node.process.pid if node.process else None, str(node.directory), node.variables)
            for name, node in self._nodes.items()
        }
        self._workspace.publish(addresses)

    def _serve(self, roles: log.Roles) -> NoReturn:
        for node in self._nodes.values():
            node.reword = None if self._shows_whole_log else log.for_developer
            node.show = True
        while True:
            for name, node in self._nodes.items():
                code = node.take_exit_code()
                if code is not None:
                    self._console.note(f"{_last_lines(node)}{name} has ended ({nodes.exit_reason(code)}).")
                    self._publish()
            for name, action in self._workspace.requests():
                self._act(self._nodes[name], action)
            running = {name: node.mount_path for name, node in self._nodes.items() if node.is_running()}
            primary = next((name for name, path in running.items() if nodes.is_primary(path)), None)
            if change := roles.update(primary, running):
                self._console.note(change)
            if self._written is not None and time.monotonic() >= self._written.due:
                self._report_written()
            time.sleep(0.1)

    def _report_written(self) -> None:
        if self._written is not None and (text := self._written.report()):
            self._console.note(text)

    def _act(self, node: Node, action: str) -> None:
        with nodes.delayed_signals():
            if action == "kill" and node.is_running():
                node.kill()
                nodes.release_shared(self._directory / node.name / "disk")
                self._console.note(f"{node.name} was killed.")
            elif action == "start" and not node.is_running():
                node.start(ends_with_thread=True)
                self._console.note(f"{node.name} starts again.")
        self._publish()

    def _stop(self) -> None:
        nodes.ignore_signals()
        for node in self._nodes.values():
            node.show = False
        self._report_written()
        with suppress(OSError):  # the nodes must also stop on a full disk
            self._workspace.withdraw()
        for problem in nodes.stop_all([node for node in self._nodes.values() if node.is_running()]):
            self._console.note(problem)


def _last_lines(node: Node) -> str:
    return "".join(f"{node.name} | {line}" for line in [*node.output][-_LAST_LINES:])


def _reserve_ports(stack: ExitStack) -> list[int]:
    """Return the first free ports. Until `stack` closes, the cluster of another project skips them."""

    def is_reserved(port: int) -> bool:
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            stack.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0litefs_local {port}")
            return True
        return False

    return list(islice(filter(is_reserved, range(_FIRST_PORT, 65536)), len(NAMES)))
