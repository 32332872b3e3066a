"""An earlier release and this one side by side, in one cluster and on one node."""

from __future__ import annotations

import json
import shlex
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.cluster.forwarding.proxy import address_of
from tests.cluster.raft.visitors import Browser
from tests.cluster.raft.writers import Outcome
from tests.cluster.run.applications import python, web_server
from tests.cluster.run.nodes import ROOT, SupervisedNode, primary_of, raft_nodes, wait_equal
from tests.machine import free_ports, wait_until
from tests.released import FIRST, unpack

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


@pytest.fixture
def released(tmp_path: Path) -> Path:
    """The directory of the first release."""
    return unpack(FIRST, tmp_path / "released")


@pytest.fixture
def under_test(tmp_path: Path) -> Path:
    """A directory without the package, for `Site.install`. An old litefs_run may run its fusermount3 from there."""
    directory, helper = tmp_path / "under_test", Path("litefs_django/_litefs/install/fusermount.py")
    (directory / helper).parent.mkdir(parents=True)
    (directory / helper).symlink_to(ROOT / helper)
    return directory


@pytest.mark.parametrize("server", ["gunicorn", "uvicorn"])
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
