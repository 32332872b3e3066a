"""No restart hides that the backup is behind. tests/cluster/backup/test_restarts.py uses real nodes."""

import time
from dataclasses import asdict, replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.backup.delays import Delays
from litefs_django.backup.status_file import BackupStatus
from litefs_django.conf.parse import parse_settings
from litefs_django.health.supervisor_status import SupervisorStatus
from litefs_django.litefs.transaction_files import file_name
from litefs_django.supervisor.watches.backup_delays import BackupDelayWatch
from tests.unit.alerts.simulation import Simulation
from tests.unit.backup.simulation import DAY
from tests.unit.configuring import TWO_NODES
from tests.unit.health.test_backup import reports

pytestmark = pytest.mark.usefixtures("clock")

WITHOUT_PROCESS = SupervisorStatus(role="primary")


@pytest.fixture
def data(tmp_path: Path) -> Path:
    for name in ("db", "empty"):
        (tmp_path / "dbs" / name / "ltx").mkdir(parents=True)
    (tmp_path / "dbs/db/ltx" / file_name(1)).touch()
    return tmp_path


def primary_with(status: BackupStatus) -> SupervisorStatus:
    return SupervisorStatus(role="primary", time=1000.0, backup={"db": asdict(status)})


def run_node(data: Path, primary: SupervisorStatus | None, seconds: int) -> dict[str, Delays]:
    watch = BackupDelayWatch(Mock(data_path=data), Mock())
    watch._ask_primary = lambda: primary
    for _ in range(seconds // 5):
        time.sleep(5)
        watch.check()
    return dict(watch.delays)


@pytest.mark.parametrize(
    ("primary", "expected"),
    [
        (WITHOUT_PROCESS, Delays(80, 0, 80)),
        (primary_with(BackupStatus(999.0, error="No storage.")), Delays(80, 80, 80)),
        (primary_with(BackupStatus(999.0, 1, 5.0, error="The test failed.")), Delays(1, 80, 0)),
    ],
)
def test_only_time_with_a_primary_adds_up(data: Path, primary: SupervisorStatus, expected: Delays) -> None:
    run_node(data, primary, 40)
    time.sleep(DAY)
    run_node(data, None, 100)
    assert run_node(data, primary, 40) == {"db": expected}
    run_node(data, primary_with(BackupStatus(999.0, 1, 5.0)), 5)
    assert run_node(data, None, 0) == {}


def test_replica_learns_the_count(data: Path) -> None:
    run_node(data, replace(WITHOUT_PROCESS, backup_delays={"db": Delays(300)}), 5)
    assert run_node(data, WITHOUT_PROCESS, 5)["db"].behind == 305


def test_replica_that_cannot_ask(data: Path) -> None:
    run_node(data, WITHOUT_PROCESS, 40)
    assert run_node(data, SupervisorStatus(), 600)["db"].behind == 40
    assert run_node(data, SupervisorStatus(), 605) == {}


@pytest.mark.parametrize("content", ["", "[]", '{"version": 2, "databases": {"db": {"behind": 9}}}'])
def test_unreadable_file(data: Path, content: str) -> None:
    (data / "backup-delays.json").write_text(content)
    assert run_node(data, WITHOUT_PROCESS, 5)["db"].behind == 5


@pytest.mark.parametrize(("stored", "behind"), [(None, 300), (7, 1)])
def test_report(tmp_path: Path, stored: int | None, behind: int) -> None:
    status = BackupStatus(time.time() - 1, stored, error="Reason.", error_since=time.time() - DAY)
    delays = {"db": asdict(Delays(300, 200))}
    (report,) = reports(tmp_path, node="a", uptime=2.0, backup={"db": asdict(status)}, backup_delays=delays)
    assert (report.behind, report.failing_for) == (behind, 200)


@pytest.mark.parametrize(("behind", "is_sent"), [(170, False), (180, True)])
def test_alert_although_all_nodes_keep_restarting(behind: int, is_sent: bool) -> None:
    site = Simulation()
    databases = parse_settings(TWO_NODES, {"default": "db"}).databases
    for name in "abc":
        site.start(name)
        site.nodes[name].settings = replace(site.nodes[name].settings, backup="file:///backup", databases=databases)
    site.status["b"] = {"role": "primary", "backup": {}}
    site.status["c"] = {"backup_delays": {"db": Delays(behind)}}
    site.run(0.5)
    assert ("minutes behind" in str(site.received["mail"])) == is_sent
