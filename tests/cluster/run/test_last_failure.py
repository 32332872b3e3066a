"""A node keeps the reason why it has exited, for litefs_deploy."""

from pathlib import Path

import pytest

from litefs_django.supervisor import last_failure
from tests.cluster.run.starting import run_once
from tests.support.applications import IDLE, python
from tests.support.node import Node


@pytest.mark.slow
def test_the_reason_lasts_until_the_node_runs_well(node: Node, tmp_path: Path) -> None:
    path = tmp_path / "failure"
    node.environment[last_failure.VARIABLE] = str(path)
    run_once(node, "--restore", code=1)  # before the supervisor starts
    assert '--restore needs LITEFS["BACKUP"]' in path.read_text()

    node.litefs["BACKUP"] = f"file://{tmp_path}/unmounted/backup"
    run_once(node, "--restore", code=1)
    _, summary, reason = path.read_text().splitlines()
    assert 'LITEFS["BACKUP"]' in summary
    assert "Is the disk mounted?" in reason

    del node.litefs["BACKUP"]
    node.start_and_wait(application=python(IDLE))
    node.wait_for(lambda: not path.exists(), "the reason is removed")
    assert node.stop() == 0
    assert not path.exists()
