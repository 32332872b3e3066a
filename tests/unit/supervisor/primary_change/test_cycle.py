"""The cycle over hours, with fake nodes and a fake clock. On real nodes: tests/faults/test_unfit_nodes.py."""

from concurrent.futures import Future
from unittest.mock import Mock

import pytest

from litefs_django.cluster.raft.rules.layout import Layout
from litefs_django.supervisor.primary_change import cycle
from litefs_django.supervisor.primary_change.decision import Defect
from litefs_django.supervisor.processes.mount_watch import MountReport
from litefs_django.supervisor.watch import Probe


class Primary:
    """Gets its role back at once after each handover."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now, self.own = 1000.0, Defect.NONE
        self.health = Mock(write_fault="", failing_servers={}, deadlocked_for=0.0, disk=Mock(problem=""))
        self.health.server = Mock(failing_since=None)
        self.survey = Mock(health=self.health, own_defects=lambda: self.own, suspected=Defect.NONE)
        self.survey.config.configure_mock(name="a", databases=())
        self.survey.litefs.mount_report = MountReport(is_up=True, is_primary=True)
        self.survey.litefs.lease_status = lambda: None
        self.switchovers = Mock(is_stopping=False)
        self.switchovers.ask_members = lambda started_after: (self.own, {"b": Defect.NONE})
        monkeypatch.setattr(cycle, "time", Mock(monotonic=lambda: self.now))
        monkeypatch.setattr(cycle, "run_in_thread", lambda work: work())
        monkeypatch.setattr(Probe, "start", lambda probe: probe)
        monkeypatch.setattr(Probe, "wake", lambda probe: None)
        monkeypatch.setattr(Probe, "result", property(lambda probe: probe._ask() if probe._question.occasion else None))
        self.cycle = cycle.Cycle(self.survey, self.switchovers)

    def count_handovers(self, seconds: int, step: int = 10) -> int:
        self.switchovers.switch_over.reset_mock()
        for _ in range(0, seconds, step):
            self.now += step
            self.cycle.check()
        return int(self.switchovers.switch_over.call_count)


@pytest.fixture
def primary(monkeypatch: pytest.MonkeyPatch) -> Primary:
    return Primary(monkeypatch)


def test_handovers_that_do_not_help(primary: Primary) -> None:
    primary.own = Defect.SERVER_FAILS
    assert [primary.count_handovers(seconds) for seconds in (60, 600, 6000)] == [1, 1, 1]
    assert primary.count_handovers(10) == 1
    primary.own = Defect.NONE
    assert primary.count_handovers(310) == 0
    primary.own = Defect.SERVER_FAILS
    assert primary.count_handovers(10) == 1


def test_a_server_that_has_failed_as_a_replica_too(primary: Primary) -> None:
    primary.own, primary.health.server.failing_since = Defect.SERVER_FAILS, primary.now
    assert primary.count_handovers(30) == 3


def test_a_better_node_waits_again_if_the_role_returns_at_once(primary: Primary) -> None:
    lease = Mock(successors=["b"], layout=Layout(priorities={"b": 2}))
    primary.survey.litefs.lease_status = lambda: lease
    assert [primary.count_handovers(seconds, step=1) for seconds in (10, 1, 10)] == [0, 1, 0]
    primary.cycle.keep_role()
    assert primary.count_handovers(100) == 0


def test_a_restart_does_not_wait_for_a_switchover(primary: Primary, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cycle, "run_in_thread", never_ends := Mock(return_value=Future()))
    primary.own = Defect.DISK_FULL
    primary.count_handovers(30)
    primary.health.deadlocked_for = 10.0
    primary.cycle.check()
    assert (never_ends.call_count, primary.survey.litefs.suspend.call_count) == (1, 1)
