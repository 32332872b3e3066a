"""An earlier release and this one side by side, in one cluster and on one node."""

from __future__ import annotations

import json
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.backup.stored import wait_until_stored
from tests.cluster.forwarding.proxy import address_of
from tests.cluster.raft.visitors import Browser
from tests.cluster.raft.writers import Outcome
from tests.cluster.run.applications import python, web_server
from tests.cluster.run.nodes import ROOT, SupervisedNode, primary_of, raft_nodes, wait_equal
from tests.machine import free_ports, wait_until
from tests.released import FIRST, RELEASES, SECOND, unpack

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(400)]

# Prints the directory of the package that it has loaded.
PACKAGE = "import os, signal, litefs_django as it; print(os.path.realpath(it.__path__[0]), flush=True); signal.pause()"


class Site:
    """Raft nodes with web servers, and a visitor who writes and reads through all of them.

    Each node runs the release in its directory `current`; if that is empty, the one under test.
    """

    def __init__(self, count: int, directory: Path, binary: Path, server: str) -> None:
        self.nodes = raft_nodes(count, directory, binary, LEASE_TTL=3)
        self._server = server
        self._browser = Browser(self._connect, "visitor")
        self._writes = 0
        members = self.nodes[0].litefs["NODES"]
        for node, port in zip(self.nodes, free_ports(count), strict=True):
            members[node.name]["URL"] = f"http://127.0.0.1:{port}"
            node.environment |= {
                "DJANGO_SETTINGS_MODULE": "tests.cluster.raft.project",
                "PYTHONPATH": f"{self._current(node)}:{ROOT}",
            }

    def _current(self, node: SupervisedNode) -> Path:
        return node.directory.parent / f"{node.name}-current"

    def install(self, release: Path, node: SupervisedNode) -> None:
        """Replace the release that new processes of the node load."""
        link = node.directory.parent / "next"
        link.symlink_to(release)
        link.rename(self._current(node))

    def start(self, nodes: Sequence[SupervisedNode], *options: str) -> None:
        for node in nodes:
            node.start(*options, application=web_server(self._server, address_of(node)))

    def create_tables(self) -> None:
        migrate = partial(primary_of(self.nodes).run_command, "migrate", "--run-syncdb", "-v0")
        wait_until(lambda: not migrate().returncode, "the tables are created", context=self.nodes[0].output)

    def check(self) -> None:
        """Write through each node, and read the new value from each."""
        for node in self.nodes:
            wait_until(partial(self._is_ready, node), f"{node.name} is ready", context=node.output)
        for node in self.nodes:
            wrote = self._browser.write(node.name)
            assert wrote.outcome is Outcome.ACKNOWLEDGED, f"{wrote}\n{node.output()}"
            self._writes += 1
            for other in self.nodes:
                read = self._browser.read(other.name)
                assert (read.value, read.session) == (self._writes, self._writes), f"{read}\n{other.output()}"
        wait_equal(self.nodes)

    def _connect(self, name: str) -> HTTPConnection:
        return HTTPConnection(address_of(next(node for node in self.nodes if node.name == name)), timeout=60)

    def _get(self, node: SupervisedNode, path: str) -> tuple[int, bytes]:
        connection = self._connect(node.name)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read()
        except OSError:
            return 0, b""
        finally:
            connection.close()

    def _is_ready(self, node: SupervisedNode) -> bool:
        return self._get(node, "/litefs/readiness")[0] == 200

    def wait_for_package(self, node: SupervisedNode, package: Path) -> None:
        """Wait until the node's web server has loaded the package in this directory."""

        def has_loaded() -> bool:
            status, body = self._get(node, "/read/?visitor=&hold=0")
            return status == 200 and Path(json.loads(body)["package"]).resolve() == package

        wait_until(has_loaded, f"{node.name} runs {package}", context=node.output)


MakeSite = Callable[[int, str], Site]


@pytest.fixture
def make_site(tmp_path: Path, litefs_binary: Path) -> Iterator[MakeSite]:
    with ExitStack() as stack:

        def make(count: int, server: str) -> Site:
            site = Site(count, tmp_path, litefs_binary, server)
            for node in site.nodes:
                stack.enter_context(node)
            return site

        yield make


@pytest.fixture(params=RELEASES)
def released(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """The directory of each earlier release."""
    return unpack(request.param, tmp_path / "released")


@pytest.fixture
def under_test(tmp_path: Path) -> Path:
    """A directory without the package, for `Site.install`. An old litefs_run may run its fusermount3 from there."""
    directory, helper = tmp_path / "under_test", Path("litefs_django/_litefs/install/fusermount.py")
    (directory / helper).parent.mkdir(parents=True)
    (directory / helper).symlink_to(ROOT / helper)
    return directory


@pytest.mark.slow
@pytest.mark.parametrize(("released", "server"), [(FIRST, "gunicorn"), (SECOND, "uvicorn")], indirect=["released"])
def test_nodes_upgrade_one_by_one_and_go_back(
    make_site: MakeSite, released: Path, under_test: Path, server: str
) -> None:
    site = make_site(3, server)
    for node in site.nodes:
        site.install(released, node)
    site.start(site.nodes)
    site.create_tables()
    site.check()
    replicas = [node for node in site.nodes if not node.is_primary()]
    # The last change makes the old release the primary after the new one.
    for release, changed in ((under_test, replicas[0]), (under_test, primary_of(site.nodes)), (released, replicas[0])):
        changed.stop()
        site.install(release, changed)
        site.start([changed])
        site.check()
        site.wait_for_package(changed, (released if release is released else ROOT) / "litefs_django")


@pytest.mark.slow
@pytest.mark.ci_variants("3248435")
def test_old_supervisor_runs_new_code(make_site: MakeSite, released: Path, under_test: Path) -> None:
    """A release is installed while litefs_run runs: its new processes load the new code. One node goes back."""
    site = make_site(2, "gunicorn")

    def install(release: Path, package: Path, node: SupervisedNode) -> None:
        site.install(release, node)
        assert node.process is not None
        node.process.send_signal(signal.SIGHUP)
        site.wait_for_package(node, package)
        site.check()
        (lease,) = node.lease_processes()
        count = len(node.found("lease | This node votes."))
        lease.kill()
        node.wait_for_line("lease | This node votes.", count + 1)  # until then, there may be no primary
        site.check()
        node.litefs_process().kill()
        site.check()

    for node in site.nodes:
        site.install(released, node)
    site.start(site.nodes, "--on-primary", shlex.join(python(PACKAGE)))
    site.create_tables()
    site.check()
    package = ROOT / "litefs_django"
    for node in site.nodes:
        install(under_test, package, node)
    replica = next(node for node in site.nodes if not node.is_primary())
    for command in ("litefs_members", "--add", replica.name), ("litefs_promote",):
        changed = replica.run_command(*command)
        assert changed.returncode == 0, changed.stdout
    replica.wait_for_line(f"primary-1 | {package}")
    site.check()
    install(released, released / "litefs_django", replica)
    for node in site.nodes:
        assert node.stop() == 0


def stored_data(node: SupervisedNode, *arguments: str, copy: Path | None = None) -> Any:
    """Run stored_data.py with the node's release, on its database or on a plain file."""
    environment = node.environment
    if copy:
        environment = environment | {"LITEFS_TEST_LITEFS": '{"ENABLED": false}', "LITEFS_TEST_DATABASE": str(copy)}
    command = [sys.executable, "-m", "tests.cluster.run.stored_data", *arguments]
    output = subprocess.check_output(command, cwd=node.directory.parent, env=environment, timeout=100)
    return json.loads(output or "null")


def data_of(*names: str) -> dict[str, object]:
    """Return what stored_data.py shows once it has stored these names."""
    tasks = sorted([*names, *(f"{name} later" for name in names)])
    return {"files": dict.fromkeys(names, True), "tasks": tasks, "results": []}


@pytest.mark.slow
@pytest.mark.parametrize("released", [SECOND], indirect=True)
def test_backup_files_and_tasks(make_site: MakeSite, released: Path, under_test: Path, tmp_path: Path) -> None:
    """Each release reads what the other one has stored, and the new one continues the backup."""
    site = make_site(2, "gunicorn")
    for node in site.nodes:
        node.litefs |= {"BACKUP": f"file://{tmp_path}/store", "LEASE_TTL": 10}
        node.environment["DJANGO_SETTINGS_MODULE"] = "tests.cluster.run.storing_project"
        site.install(released, node)
    site.start(site.nodes)
    site.create_tables()
    old = primary_of(site.nodes)
    new = next(node for node in site.nodes if node is not old)
    stored_data(old, "store", "old")
    wait_until_stored(site.nodes)
    before = int(time.time()) + 1
    new.stop()
    site.install(under_test, new)
    site.start([new])
    site.wait_for_package(new, ROOT / "litefs_django")
    site.wait_for_package(old, released / "litefs_django")
    wait_until(lambda: time.time() > before + 1, "the second has passed")
    site.check()
    assert stored_data(new, "show") == data_of("old")

    new.wait_for(lambda: new.run_command("litefs_promote").returncode == 0, "the new release is the primary")
    stored_data(new, "store", "new")
    assert wait_until_stored(site.nodes) is new
    assert stored_data(old, "show") == data_of("new", "old")
    moment = datetime.fromtimestamp(before, UTC).isoformat()
    for node in site.nodes:
        for options, expected in ((["--at", moment], data_of("old")), ([], data_of("new", "old"))):
            copy = tmp_path / f"{node.name}-{len(options)}.sqlite3"
            restored = node.run_command("litefs_restore", "default", "--output", str(copy), *options)
            assert restored.returncode == 0, restored.stdout
            assert stored_data(node, "show", copy=copy) == expected
    assert stored_data(new, "run")["results"] == ["old", "new"]
