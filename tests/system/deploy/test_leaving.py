"""The steps of docs/howto/leave.md for a deployed site."""

import pytest

from tests.support.machine import wait_until
from tests.system.deploy.machines import Machines
from tests.system.deploy.project import Project, request
from tests.system.deploy.saved_site import primary, turn_on
from tests.system.deploy.test_first_year import texts_in


@pytest.mark.exhaustive
def test_download_without_a_majority(deployed: Project, machines: Machines) -> None:
    turn_on(machines)
    first = primary(machines)
    for number in sorted({1, 2, 3} - {first}):
        assert request(machines, first, text="last")[0] == 200
        deployed.deploy("stop", f"web{number}", "--noinput")
    wait_until(lambda: "no-primary" in deployed.deploy("status", code=1), "the site saves nothing")

    target = machines.directory / "downloaded"
    deployed.deploy("download", str(target))
    assert texts_in(target / "db.sqlite3") == ["local", "where", "last", "last"]
    assert (target / "media/a.txt").read_text() == "an upload"
    key = deployed.deploy("secret-key").splitlines()[-1]
    assert f"SECRET_KEY={key}\n" in machines.run(first, "cat /etc/litefs-site/secrets")
