"""Files of RUN_PATH are removed while the node runs."""

from __future__ import annotations

import shutil
from contextlib import closing

import psutil
import pytest
from django.contrib.auth.models import Group
from django.db import OperationalError

from tests.cluster.run.connections import connection_to
from tests.cluster.run.nodes import SupervisedNode, primary_of
from tests.cluster.run.test_raft import CREATE, others
from tests.cluster.run.test_standby import nodes, wait_for_status
from tests.machine import suspend

__all__ = ["nodes"]

pytestmark = [pytest.mark.cluster, pytest.mark.django_db(databases=[])]


def files(node: SupervisedNode) -> dict[str, int]:
    return {path.name: path.stat().st_mode for path in (node.run_path, *node.run_path.glob("[!.]*"))}


@pytest.mark.slow
def test_without_the_state_of_the_standby_nothing_is_written(nodes: list[SupervisedNode]) -> None:
    primary = primary_of(nodes[:2])
    wait_for_status(primary, healthy=True)
    supervisor = psutil.Process(primary.pid)
    with closing(connection_to(primary)) as connection:
        suspend(supervisor.pid)  # it would create the file again
        try:
            (primary.run_path / "received").unlink()
            with pytest.raises(OperationalError, match="Nothing was written: cannot read the state of the standby"):
                Group.objects.using(connection.alias).create(name="refused")
        finally:
            supervisor.resume()
    primary.wait_for_line("LiteFS mounted on", 2)
    wait_for_status(primary, healthy=True)
    assert not primary_of(nodes[:2]).run_command("shell", "-c", CREATE.format("refused")).returncode


@pytest.mark.slow
def test_all_files_come_back(nodes: list[SupervisedNode]) -> None:
    primary = primary_of(nodes[:2])
    for node in (primary, *others(nodes, primary)):
        wait_for_status(node, healthy=True)
        before, (lease,) = files(node), node.lease_processes()
        shutil.rmtree(node.run_path, ignore_errors=True)  # the supervisor may be faster
        node.wait_for(lambda: files(node) == before and not lease.is_running(), "the files are back")  # noqa: B023
        wait_for_status(node, healthy=True)
        assert not primary_of(nodes[:2]).run_command("shell", "-c", CREATE.format(node.name)).returncode
