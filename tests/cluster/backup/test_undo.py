"""The check of a restore's undo, with a real backup and a real import."""

import json
import subprocess
import sys
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.deploy.commands import undo
from litefs_django.deploy.common.intent import Intent
from litefs_django.deploy.common.task_results import read_result
from litefs_django.deploy.layout import SiteLayout
from tests.support.backups import add_names, wait_until_stored
from tests.support.fixtures import MakeCluster
from tests.support.node import DATABASE, Node
from tests.support.plain import write


def pass_second(node: Node) -> int:
    wait_until_stored(node)
    second = int(time.time())
    node.wait_for(lambda: time.time() >= second + 1, "the second has ended")
    return second


def describe(node: Node, second: int) -> str:
    def run_task(release: str, name: str, **arguments: object) -> object:
        command = [sys.executable, "-m", "django", "litefs_deploy", f"--task={name}"]
        with node.popen(command, env=node.variables(), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            return read_result(process.communicate(json.dumps(arguments))[0])

    intent = Intent(target="a", undo_second=second, databases=[DATABASE])
    cluster = Mock(each=Mock(return_value={}), layout=SiteLayout())
    return undo.describe_undo(cluster, Mock(ask_task=run_task), intent, [])


@pytest.mark.slow
def test_only_an_exact_undo_is_promised(
    start_cluster: MakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "store").mkdir()
    primary = start_cluster(1, election="static", BACKUP=f"file://{tmp_path}/store").primary
    add_names(primary, "first")
    primary.succeed("litefs_export", "default", str(tmp_path / "old"))
    too_early = pass_second(primary)
    write(primary, "INSERT INTO django_migrations (app, name, applied) VALUES ('shop', '0002', '2027-01-01')")
    exact = pass_second(primary)
    primary.succeed("litefs_import", "--noinput", "default", str(tmp_path / "old"))

    assert describe(primary, exact).startswith("To undo this restore, first deploy code with the migrations shop.0002.")
    inexact = describe(primary, too_early)
    assert inexact.startswith("Warning: ")
    assert f" to {DATABASE}." in inexact
    monkeypatch.setattr(undo, "_BACKUP_TIMEOUT", 0)
    assert "the backup cannot undo this restore" in describe(primary, too_early - 3600)
