"""The start of the local cluster: copies the site, migrates the copy, and imports it on the primary."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path

from litefs_django._litefs.config.settings import DIRECTORIES_DATABASE
from litefs_django._litefs.databases.mount import LiteFSMount
from litefs_django._litefs.errors import MountError
from litefs_django._litefs.system.json_records import from_json
from litefs_django._litefs.system.waiting import wait_for
from litefs_django.deploy.common.site import copy_database, local_databases
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.local import disks, findings, nodes, not_copied
from litefs_django.deploy.local.local_site import LocalSite
from litefs_django.deploy.local.node_description import database_name
from litefs_django.deploy.local.node_setup import IMPORTED
from litefs_django.deploy.local.nodes import Node, NodeError
from litefs_django.deploy.local.preparing import FINDINGS, NOT_UPLOADS
from litefs_django.deploy.local.stop_signals import delayed_signals
from litefs_django.deploy.local.workspace import NAMES
from litefs_django.deploy.on_machine.site_files.moving import SQLITE_SUFFIXES
from litefs_django.deploy.review.findings import Finding

_IMPORT_ATTEMPTS = 3  # on a busy computer, the primary can change during an import


def copy_site(site: LocalSite, console: Console) -> None:
    """Give each node its copy of the site, and tell the user what is not a copy."""
    site.check_shared()
    if site.warning:
        console.note(f"Warning: {site.warning}")
    with console.step("Copying the project and its data"):
        linked = _copy(site)
    if site.shared:
        console.note(f"The nodes share: {', '.join(sorted(site.shared))}.")
    console.note(f"{not_copied.describe(site, linked)}\n\n")


def _copy(site: LocalSite) -> list[Path]:
    """Copy the databases once, and the files for each node. Return the directories that the nodes can only read."""
    targets = list(site.disks.values())
    for disk in targets:
        disk.static_root.mkdir(parents=True)
        (disk.directory / "tmp").mkdir()  # node_setup.py sets it as TMPDIR
    offline = _offline_directory(site)
    offline.mkdir()
    left_out = [site.workspace]
    for alias, path in local_databases().items():
        if path.is_file():
            copy_database(path, offline / database_name(alias))
        left_out += [Path(f"{path}{suffix}") for suffix in ("", *SQLITE_SUFFIXES)]
    linked = disks.fill(targets, without=left_out, writable=site.data_directories)
    for disk in targets:
        disk.link_static(site.directory, site.deploy.shared_directories)
    return linked


def _offline_directory(site: LocalSite) -> Path:
    """Return the place of the databases until their import. The first node prepares them, so it must write there."""
    return site.workspace / NAMES[0] / "offline"


class Startup:
    """Starts the nodes with the data that `copy_site` has copied. The caller stops them, also after a failure."""

    def __init__(self, site: LocalSite, members: dict[str, Node], console: Console) -> None:
        self._site = site
        self._nodes = members
        self._console = console
        self._offline = _offline_directory(site)

    def run(self) -> Node:
        """Return the primary, once all nodes serve."""
        try:
            with self._console.step("Migrating, and starting three nodes"):
                if self._site.shared:  # a node's mount would hide the files
                    self._prepare()
                    self._start_nodes()
                else:
                    self._start_nodes()
                    self._prepare()  # while the nodes elect their primary
                return self._start_servers()
        finally:
            self._print_findings()  # also after a failure, which they may explain

    def _start_nodes(self) -> None:
        with delayed_signals():
            for node in self._nodes.values():
                node.start()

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
        files = [self._offline / database_name(alias) for alias in local_databases()]
        if os.path.exists(self._offline / DIRECTORIES_DATABASE.name):
            files.append(self._offline / DIRECTORIES_DATABASE.name)
        for file in files:
            self._import(file)
            file.unlink()
            self._wait_for_replication(file.name)
        (self._site.workspace / IMPORTED).touch()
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
        lines = "".join(node.last_lines() for node in self._nodes.values())
        return NodeError(f"{lines}The nodes {problem} within {nodes.START_TIMEOUT:.0f} s.")
