"""The advice of `status` on real machines. tests/unit/deploy/model/test_status.py has the other cases."""

import time

import pytest

from tests.support.machine import wait_until
from tests.system.deploy.machines import Machines
from tests.system.deploy.project import Project
from tests.system.deploy.saved_site import page, primary, turn_on, wait_for_problems


@pytest.mark.exhaustive
def test_advice_works_at_the_first_try(deployed: Project, machines: Machines) -> None:
    turn_on(machines)
    assert "TERM" not in deployed.deploy("status")
    assert "TERM" in deployed.deploy("status", "--verbosity=2")
    first = primary(machines)
    lost = first % 3 + 1

    machines.cut_power(lost)
    wait_until(lambda: f"Turn web{lost} on" in deployed.deploy("status", code=1), "the machine is missed")
    began = time.monotonic()
    deployed.deploy("status", code=1)
    print(f"With a dead machine, the status takes {time.monotonic() - began:.1f} s.")

    release = deployed.next_release()
    assert f"Turn web{lost} on" in deployed.deploy(code=1)
    machines.boot(lost)
    wait_for_problems(machines, first, "release-outdated")
    assert f"Run `litefs_deploy restart web{lost}`." in deployed.deploy("status", code=1)
    assert deployed.deploy("restart", f"web{lost}").endswith("Healthy.\n")
    wait_until(lambda: page(machines, lost)["entry"] == f"web{lost}", "it serves its own visitors")
    assert page(machines, lost)["release"] == release

    machines.run(lost, "kill -STOP $(pgrep --exact litefs)")
    output = deployed.deploy("status", code=1)
    assert f"Run `litefs_deploy restart web{lost}`." in output
    assert "lost for good" not in output
    assert deployed.deploy("restart", f"web{lost}").endswith("Healthy.\n")
