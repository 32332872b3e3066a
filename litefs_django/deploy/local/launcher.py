"""Runs the project on three nodes on this computer, with a copy of its data (../DESIGN.md, "The local cluster")."""

from __future__ import annotations

import json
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
from litefs_django._litefs.config.settings import DIRECTORIES_DATABASE
from litefs_django._litefs.databases.mount import LiteFSMount
from litefs_django._litefs.errors import MountError
from litefs_django._litefs.install import build, requirements
from litefs_django._litefs.install.extras import missing_packages, pip_command
from litefs_django._litefs.system.json_records import from_json
from litefs_django._litefs.system.waiting import wait_for
from litefs_django.deploy.common.site import copy_database, local_databases
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.local import disks, findings, log, nodes, not_copied
from litefs_django.deploy.local.local_site import LocalSite
from litefs_django.deploy.local.node_setup import IMPORTED, asgi_application, create_nodes
from litefs_django.deploy.local.nodes import Node, NodeError
from litefs_django.deploy.local.preparing import FINDINGS, NOT_UPLOADS
from litefs_django.deploy.local.workspace import NAMES, Address, Workspace
from litefs_django.deploy.on_machine.site_files.moving import SQLITE_SUFFIXES
from litefs_django.deploy.review.findings import Finding

_FIRST_PORT = 8001
_IMPORT_ATTEMPTS = 3  # on a busy computer, the primary can change during an import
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


def launch(manage_py: Path, console: Console) -> None:
    """Run the nodes until Ctrl-C. Then stop them, and delete their files."""
    nodes.interrupt_on_signals()
    with suppress(KeyboardInterrupt), ExitStack() as stack:
        _check_requirements(console)
        binary = build.find_or_build(None, console.note)
        workspace = Workspace(manage_py)
        with nodes.delayed_signals():
            stack.enter_context(workspace.owned())
            stack.callback(nodes.ignore_signals)  # while the workspace is removed
        site = LocalSite(manage_py.parent, workspace.path)
        site.assume_readers(console)
        ports = dict(zip(NAMES, _reserve_ports(stack), strict=False))
        cluster = _Cluster(site, create_nodes(site, ports, binary), workspace, console)
        stack.callback(cluster.stop)
        primary = cluster.start()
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
    """Starts the nodes with the site's data, and then reports their changes and takes other terminals' requests."""

    def __init__(self, site: LocalSite, members: dict[str, Node], workspace: Workspace, console: Console) -> None:
        self._site = site
        self._nodes = members
        self._workspace = workspace
        self._console = console
        self._offline = workspace.path / NAMES[0] / "offline"  # has the databases as plain files until their import
        self._written: findings.WrittenFiles | None = None

    def start(self) -> Node:
        """Copy the site, start the nodes, and return the primary."""
        site = self._site
        site.check_shared()
        if site.warning:
            self._console.note(f"Warning: {site.warning}")
        with self._console.step("Copying the project and its data"):
            linked = self._copy()
        self._written = findings.WrittenFiles(site)
        if site.shared:
            self._console.note(f"The nodes share: {', '.join(sorted(site.shared))}.")
        self._console.note(f"{not_copied.describe(site, linked)}\n\n")
        try:
            with self._console.step("Migrating, and starting three nodes"):
                if site.shared:  # a node's mount would hide the files
                    self._prepare()
                    self._start_nodes()
                else:
                    self._start_nodes()
                    self._prepare()  # while the nodes elect their primary
                return self._start_servers()
        finally:
            self._print_findings()  # also after a failure, which they may explain

    def _start_nodes(self) -> None:
        with nodes.delayed_signals():
            for node in self._nodes.values():
                node.start()

    def _copy(self) -> list[Path]:
        """Copy the databases once, and the files for each node. Return the directories that the nodes can only read."""
        site = self._site
        targets = list(site.disks.values())
        for disk in targets:
            for directory in ("static", "tmp"):
                (disk.directory / directory).mkdir(parents=True)
        self._offline.mkdir()
        left_out = [site.workspace]
        for alias, path in local_databases().items():
            if path.is_file():
                copy_database(path, self._offline / f"{alias}.sqlite3")
            left_out += [Path(f"{path}{suffix}") for suffix in ("", *SQLITE_SUFFIXES)]
        linked = disks.fill(targets, without=left_out, writable=site.data_directories)
        for disk in targets:
            disk.link_static(site.directory, site.deploy.shared_directories)
        return linked

    def _prepare(self) -> None:
        """Run preparing.py on the first node. Then remove the files that it has put into the databases."""
        site = self._site
        first = NAMES[0]
        uploads = [str(site.disks[first].copy_of(site.uploads))] if site.uploads else []
        ended = self._nodes[first].run("litefs_local", "prepare", *uploads, LITEFS_OFFLINE_PATH=str(self._offline))
        output = ended.stdout.rstrip()
        if ended.returncode:
            reason = output.removeprefix("CommandError: ")
            if set(findings.replaced_engines()) - set(site.engines):
                reason += "\nThe site may need its own ENGINE. See litefs_django.W117."
            raise DeployError(f"The site fails with the settings of a node:\n{reason}")
        if output:
            self._console.note(output)
        for disk in site.disks.values():
            if site.uploads and os.path.exists(self._offline / NOT_UPLOADS):
                # A machine has no local copy of its uploads.
                disk.empty(site.uploads, kept=json.loads((self._offline / NOT_UPLOADS).read_text()))
            for path in site.shared.values():
                disk.empty(path, kept=())

    def _print_findings(self) -> None:
        found = list(findings.of_settings(self._site))
        with suppress(FileNotFoundError):  # the site does not load
            found += [from_json(Finding, fields) for fields in json.loads((self._offline / FINDINGS).read_text())]
        if text := findings.summarize(found, self._site):
            self._console.note(text)

    def _start_servers(self) -> Node:
        """Import the databases, let the servers start when all nodes have them, and return the primary."""
        files = [self._offline / f"{alias}.sqlite3" for alias in local_databases()]
        if os.path.exists(self._offline / DIRECTORIES_DATABASE.name):
            files.append(self._offline / DIRECTORIES_DATABASE.name)
        for file in files:
            self._import(file)
            file.unlink()
            self._wait_for_replication(file.name)
        (self._workspace.path / IMPORTED).touch()
        for node in self._nodes.values():
            node.wait_until_it_answers("/litefs/readiness")
        return self._wait_for_primary()

    def _import(self, file: Path) -> None:
        for attempt in range(1, _IMPORT_ATTEMPTS + 1):
            primary = self._wait_for_primary()
            try:
                primary.manage("litefs_import", "--noinput", "--", str(primary.mount_path / file.name), str(file))
                return
            except NodeError:
                if attempt == _IMPORT_ATTEMPTS or primary is self._wait_for_primary():
                    raise

    def _wait_for_replication(self, database: str) -> None:
        def is_replicated() -> bool:
            try:
                positions = {LiteFSMount(path).position(database) for path in self._require_mounts().values()}
            except MountError:
                return False
            return len(positions) == 1

        if not wait_for(is_replicated, nodes.START_TIMEOUT, pause=0.05):
            raise self._as_timeout("have not copied the database")

    def _wait_for_primary(self) -> Node:
        name = wait_for(lambda: nodes.find_primary(self._require_mounts()), nodes.START_TIMEOUT, pause=0.05)
        if name is None:
            raise self._as_timeout("have not elected a primary")
        return self._nodes[name]

    def _require_mounts(self) -> dict[str, Path]:
        """Return the mount of each node. Raise NodeError if one has exited."""
        for node in self._nodes.values():
            node.check_running()
        return {name: node.mount_path for name, node in self._nodes.items()}

    def _as_timeout(self, problem: str) -> NodeError:
        lines = "".join(map(_last_lines, self._nodes.values()))
        return NodeError(f"{lines}The nodes {problem} within {nodes.START_TIMEOUT:.0f} s.")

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
                    self._console.note(f"{_last_lines(node)}{name} has ended ({nodes.exit_reason(code)}).")
                    self._publish()
            for name, action in self._workspace.requests():
                self._act(self._nodes[name], action)
            running = {name: node.mount_path for name, node in self._nodes.items() if node.is_running()}
            if change := roles.update(nodes.find_primary(running), running):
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
                nodes.release_shared(self._workspace.path / node.name / "disk")
                self._console.note(f"{node.name} was killed.")
            elif action == "start" and not node.is_running():
                node.start()
                self._console.note(f"{node.name} starts again.")
        self._publish()

    def stop(self) -> None:
        nodes.ignore_signals()
        for node in self._nodes.values():
            node.show = False
        self._report_written()
        with suppress(OSError):  # the nodes must also stop on a full disk
            self._workspace.withdraw()
        for problem in nodes.stop_all([node for node in self._nodes.values() if node.is_running()]):
            self._console.note(problem)


def _last_lines(node: Node) -> str:
    return "".join(f"{node.name} | {line}" for line in list(node.output)[-_LAST_LINES:])


def _reserve_ports(stack: ExitStack) -> list[int]:
    """Return the first free ports. Until `stack` closes, the cluster of another project skips them."""

    def reserve(port: int) -> bool:
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            lock = stack.enter_context(socket.socket(socket.AF_UNIX))
            lock.bind(f"\0litefs_local {port}")  # only one process can bind this abstract name
            return True
        return False

    return list(islice(filter(reserve, range(_FIRST_PORT, 65536)), len(NAMES)))
