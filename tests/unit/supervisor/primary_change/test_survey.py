"""What a primary concludes from the other nodes' answers, and how long it waits for them."""

import time
from unittest.mock import Mock

import pytest

from litefs_django.health.supervisor_status import SupervisorStatus
from litefs_django.supervisor.primary_change import survey
from litefs_django.supervisor.primary_change.coordinator import SwitchoverCoordinator
from litefs_django.supervisor.primary_change.decision import Defect
from litefs_django.system.errors import SupervisorError

STATUSES = {
    "cut": SupervisorStatus(serves=True, failing_servers={"a": "hangs"}),
    "connected": SupervisorStatus(serves=True),
    "down": SupervisorStatus(error="no answer"),
}


@pytest.mark.parametrize(
    ("others", "has_lasted", "fails"),
    [("cut down", True, True), ("cut", False, False), ("cut connected", True, False), ("down", True, False)],
)
def test_unreachable_server(monkeypatch: pytest.MonkeyPatch, others: str, has_lasted: bool, fails: bool) -> None:
    monkeypatch.setattr(survey, "ask_status", lambda peers, name, timeout: STATUSES[name])
    config = Mock(urls={}, witnesses={})
    health = Mock(servers={}, failing_servers={}, server=Mock(may_be_unreachable=has_lasted))
    config.name, health.disk.probe.free_space = "a", None
    own, _ = survey.Survey(config, Mock(), health).ask(others.split(), 60)
    assert (Defect.SERVER_FAILS in own) is fails


def test_wrong_clock_that_no_health_check_has_shown_yet(monkeypatch: pytest.MonkeyPatch) -> None:
    ahead = {"b": 3600, "witness": 0}
    monkeypatch.setattr(survey, "ask_status", lambda _, name, timeout: SupervisorStatus(time=time.time() + ahead[name]))
    health = Mock(servers={}, failing_servers={})
    health.disk.probe.free_space = None
    _, others = survey.Survey(Mock(urls={}, witnesses={"witness": ""}), Mock(), health).ask(["b"], 60)
    assert Defect.WRONG_CLOCK in others["b"]


@pytest.mark.parametrize(("is_excused", "worst"), [(True, Defect.NOT_READY), (False, Defect.SERVER_FAILS)])
def test_excused_server(is_excused: bool, worst: Defect) -> None:
    config, litefs, health = Mock(), Mock(), Mock(failing_servers={"a": "hangs"}, server=Mock(is_excused=is_excused))
    config.name, litefs.repair.is_damaged, health.disk.probe.free_space = "a", False, None
    assert max(survey.Survey(config, litefs, health).own_defects()) == worst


@pytest.mark.parametrize(("is_serving", "seconds"), [(True, 2.0), (False, 0.25)])
def test_a_stop_hurries_once_the_server_has_exited(is_serving: bool, seconds: float) -> None:
    nodes = Mock(
        config=Mock(others=[]), litefs=Mock(lease_status=lambda: None), ask=Mock(return_value=(Defect.NONE, {}))
    )
    nodes.health.app.is_serving = is_serving
    with pytest.raises(SupervisorError, match="No other node"):
        SwitchoverCoordinator(nodes, Mock(), Mock()).step_down(600, "", Mock())
    assert nodes.ask.call_args.args == ([], seconds)
