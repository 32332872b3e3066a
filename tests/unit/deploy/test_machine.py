"""A stub stands in for ssh, for output that the machines of tests/system/deploy do not produce."""

from __future__ import annotations

import pytest

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machine import Machine


def machine_that_runs(script: str, monkeypatch: pytest.MonkeyPatch) -> Machine:
    machine = Machine("web1", "host", is_witness=False)
    monkeypatch.setattr(machine, "command", lambda *remote, options: ["sh", "-c", script])
    return machine


def test_text_of_the_site_changes_no_other_fact(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = machine_that_runs(r"printf 'current=a\nlisteners=80:x\rcurrent=a/site\n'", monkeypatch)
    machine.read_facts()
    assert machine.facts["current"] == "a"


def test_error_of_an_ssh_on_the_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = machine_that_runs("echo 'pip: Host key verification failed.' >&2; exit 1", monkeypatch)
    with pytest.raises(DeployError, match="On web1:\npip: Host key"):
        machine.ask("facts")
