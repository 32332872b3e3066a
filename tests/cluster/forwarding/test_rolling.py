"""Planned changes behind HAProxy, without an error for any visitor: `tox run -e proxies -- -k rolling -s`."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.cluster.forwarding.rolling import RollingSite
from tests.cluster.forwarding.site import ROOT, SERVERS
from tests.cluster.run.nodes import primary_of

pytestmark = [pytest.mark.cluster, pytest.mark.proxies, pytest.mark.timeout(900)]

MakeSite = Callable[..., RollingSite]

ADDED = "field_of_the_new_release"


@pytest.fixture
def make_site(tmp_path: Path, litefs_binary: Path) -> Iterator[MakeSite]:
    with ExitStack() as stack:
        yield lambda server, **options: stack.enter_context(RollingSite(server, tmp_path, litefs_binary, **options))


@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.exhaustive  # test_upgrade restarts each node twice, and test_stopping.py has uvicorn
def test_restart(make_site: MakeSite, server: str) -> None:
    site = make_site(server)
    site.clients.start()
    site.restart_all()
    site.finish("restart")


@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.ci_variants("gunicorn")
def test_upgrade(make_site: MakeSite, server: str, tmp_path: Path) -> None:
    """Old and new releases run side by side, first during the upgrade, then on the way back."""
    release = create_release(tmp_path / "release")
    site = make_site(server)
    site.clients.start()
    for path in (f"{release}:{ROOT}", str(ROOT)):
        for node in site.nodes:
            node.environment["PYTHONPATH"] = path
        site.restart_all()
        assert [bool(node.found(ADDED)) for node in site.nodes] == [str(release) in path] * 3
    site.finish("upgrade")


@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.exhaustive  # raft/test_members.py has each of these steps
def test_grow(make_site: MakeSite, server: str) -> None:
    """From one node to three, to four, and back to three and one. The primary is removed each time."""
    site = make_site(server, count=4, running=1)
    # The restart of a single node interrupts the site.
    first, second, third, fourth = site.nodes
    site.set_nodes([first, second, third])
    site.stop_node(first)
    site.start_node(first)
    site.clients.start()
    site.add(second)
    site.add(third)
    site.set_nodes(site.nodes)
    site.restart_all()
    site.add(fourth)
    while len(site.running) > 1:
        site.remove(primary_of(site.running))
        site.set_nodes(site.running)
    site.finish("grow")


def create_release(directory: Path) -> Path:
    """Copy the package, and add a field to the hello, the replicated state and the Raft file.

    The supervisor prints its name.
    """
    package = directory / "litefs_django"
    shutil.copytree(ROOT / "litefs_django", package, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("Hello", "State", "PersistentState"):
        (path,) = (path for path in package.glob("_litefs/raft/**/*.py") if f"\nclass {name}:" in path.read_text())
        changed, count = re.subn(
            rf'(?s)(\nclass {name}:\n    """.*?"""\n)', rf'\1\n    {ADDED}: str = "default"', path.read_text()
        )
        assert count == 1
        path.write_text(changed)
    with (package / "_litefs" / "supervisor" / "supervisor.py").open("a") as file:
        file.write(f"\nprint({ADDED!r}, flush=True)\n")
    return directory
