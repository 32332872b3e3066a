"""Starts the project on three nodes on this computer, with a copy of its data (../DESIGN.md, "The local cluster")."""

import json
import os
import socket
from concurrent.futures import Future, wait
from contextlib import ExitStack, suppress
from importlib.util import find_spec
from itertools import islice
from pathlib import Path

from django.conf import settings

from litefs_django.conf import site_conf
from litefs_django.conf.settings import DIRECTORIES_DATABASE
from litefs_django.deploy.common.development_data import local_databases
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.local.local_site import LocalSite
from litefs_django.deploy.local.node_description import database_name
from litefs_django.deploy.local.node_setup import IMPORTED, asgi_application, create_nodes
from litefs_django.deploy.local.nodes import START_TIMEOUT, Node, NodeError, find_primary
from litefs_django.deploy.local.preparing import NOT_UPLOADS
from litefs_django.deploy.local.running import RunningCluster
from litefs_django.deploy.local.site_copy import copy_site
from litefs_django.deploy.local.stop_signals import delayed_signals, ignore_signals, interrupt_on_signals
from litefs_django.deploy.local.workspace import NAMES, Workspace
from litefs_django.deploy.review.checkout import CheckoutReview, review_checkout
from litefs_django.deploy.review.engines import as_replaced_engine, replaced_engines
from litefs_django.litefs.install import build, requirements
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.system.errors import LiteFSError, MountError
from litefs_django.system.extras import install_command
from litefs_django.system.threads import run_in_thread
from litefs_django.system.waiting import wait_for

_FIRST_PORT = 8001
_IMPORT_ATTEMPTS = 3  # on a busy computer, the primary can change during an import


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
        site.assume_fixes(console)
        site.assume_readers(console)
        reviewing = run_in_thread(lambda: review_checkout(site.directory, workspace.path))
        stack.callback(wait, [reviewing])  # it writes in the workspace
        ports = dict(zip(NAMES, _reserve_ports(stack), strict=False))
        members = create_nodes(site, ports, binary)
        copy_site(site, console)
        # The cluster reports each file that is written from now on, so it comes after the copy. It comes before the
        # start, so that it also stops the nodes of a start that fails.
        cluster = RunningCluster(site, members, workspace, console)
        stack.callback(cluster.stop)
        try:
            primary = _start(site, members, console)
        except LiteFSError:
            _print_findings(reviewing, console)  # they may explain the failure
            raise
        _print_findings(reviewing, console)
        cluster.serve(primary)


def _check_requirements(console: Console) -> None:
    """Raise DeployError if the settings or this computer cannot run the nodes."""
    if "default" not in local_databases():
        if "default" in replaced_engines():
            raise DeployError(str(as_replaced_engine(["default"], is_deployed=False)))
        raise DeployError(
            f'DATABASES["default"] in {settings.SETTINGS_MODULE} is no SQLite file, and LiteFS replicates only '
            "those. Choose other settings with --settings."
        )
    if site_conf.is_enabled():
        raise DeployError(
            f"{settings.SETTINGS_MODULE} turns LiteFS on with the setting LITEFS, as on a node. "
            'Choose the settings for development with --settings, or set LITEFS["ENABLED"] to False.'
        )
    if missing := requirements.missing_requirements(os.geteuid() == 0, allow_other=False):
        lines = "".join(f"\n- {requirement.missing}: {requirement.command}" for requirement in missing)
        raise DeployError(f"LiteFS needs FUSE, and this computer lacks:{lines}")
    servers = ["gunicorn", "uvicorn_worker"] if asgi_application() else ["gunicorn"]
    if packages := [name for name in servers if find_spec(name) is None]:
        raise DeployError(
            f'The nodes need more packages, which the extra "local" has. Run: {install_command(packages)}'
        )
    if asgi_application() and not any(map(find_spec, ("websockets", "wsproto"))):
        console.note(f"Warning: WebSockets need another package. Run: {install_command(['websockets'])}")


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


def _start(site: LocalSite, members: dict[str, Node], console: Console) -> Node:
    """Start the nodes with the data that `copy_site` has copied. Return the primary, once all nodes serve."""
    first = members[NAMES[0]]  # only this one can write to `site.offline`
    with console.step("Migrating, and starting three nodes"):
        if site.shared:  # a node's mount would hide the files
            _prepare(site, first, console)
        with delayed_signals():
            for node in members.values():
                node.start()
        if not site.shared:
            _prepare(site, first, console)  # while the nodes elect their primary
        files = [site.offline / database_name(alias) for alias in local_databases()]
        if os.path.exists(site.offline / DIRECTORIES_DATABASE.name):
            files.append(site.offline / DIRECTORIES_DATABASE.name)
        for file in files:
            _import(members, file)
            file.unlink()
            _wait_for_replication(members, file.name)
        (site.workspace / IMPORTED).touch()  # lets the servers start
        for node in members.values():
            node.wait_until_it_answers("/litefs/readiness")
        return _wait_for_primary(members)


def _prepare(site: LocalSite, node: Node, console: Console) -> None:
    """Run preparing.py on a node. Then remove the files that it has put into the databases."""
    uploads = [str(site.disks[node.name].copy_of(site.uploads))] if site.uploads else []
    ended = node.run("litefs_local", "prepare", *uploads, LITEFS_OFFLINE_PATH=str(site.offline))
    output = ended.stdout.rstrip()
    if ended.returncode:
        reason = output.removeprefix("CommandError: ")
        if set(replaced_engines()) - set(site.engines):
            reason += "\nThe site may need its own ENGINE. See litefs_django.W117."
        raise DeployError(f"The site fails with the settings of a node:\n{reason}")
    if output:
        console.note(output)
    for disk in site.disks.values():
        if site.uploads and os.path.exists(site.offline / NOT_UPLOADS):
            # A machine has no local copy of its uploads.
            disk.empty(site.uploads, kept=json.loads((site.offline / NOT_UPLOADS).read_text()))
        for path in site.shared.values():
            disk.empty(path, kept=())


def _print_findings(reviewing: Future[CheckoutReview], console: Console) -> None:
    if text := summarize(reviewing.result()):
        console.note(text)


def _import(members: dict[str, Node], file: Path) -> None:
    for attempt in range(1, _IMPORT_ATTEMPTS + 1):
        primary = _wait_for_primary(members)
        try:
            primary.manage("litefs_import", "--noinput", "--", str(primary.mount_path / file.name), str(file))
            return
        except NodeError:
            if attempt == _IMPORT_ATTEMPTS or primary is _wait_for_primary(members):
                raise


def _wait_for_replication(members: dict[str, Node], database: str) -> None:
    def is_replicated() -> bool:
        try:
            positions = {LiteFSMount(path).position(database) for path in _require_mounts(members).values()}
        except MountError:
            return False
        return len(positions) == 1

    if not wait_for(is_replicated, START_TIMEOUT, pause=0.05):
        raise _as_timeout(members, "have not copied the database")


def _wait_for_primary(members: dict[str, Node]) -> Node:
    name = wait_for(lambda: find_primary(_require_mounts(members)), START_TIMEOUT, pause=0.05)
    if name is None:
        raise _as_timeout(members, "have not elected a primary")
    return members[name]


def _require_mounts(members: dict[str, Node]) -> dict[str, Path]:
    """Return the mount of each node. Raise NodeError if one has exited."""
    for node in members.values():
        node.check_running()
    return {name: node.mount_path for name, node in members.items()}


def _as_timeout(members: dict[str, Node], problem: str) -> NodeError:
    lines = "".join(node.last_lines() for node in members.values())
    return NodeError(f"{lines}The nodes {problem} within {START_TIMEOUT:.0f} s.")


def summarize(review: CheckoutReview) -> str:
    """Return a paragraph with the errors and the warnings that a deploy would report, or ""."""
    errors = [*review.refusals, *(finding for finding in review.findings if finding.is_error)]
    warnings = [finding for finding in review.findings if not finding.is_error]
    lines = [*(f"Error: {error}" for error in errors), *(f"Warning: {warning}" for warning in warnings)]
    return "\n".join(["\nA deploy of this site would report:", *lines, *review.notes] if lines else review.notes)
