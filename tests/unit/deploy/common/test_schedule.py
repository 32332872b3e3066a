"""The times and the commands of SCHEDULE. This machine's systemd-analyze interprets the times."""

import pytest

from litefs_django.deploy.common.site import in_zone
from tests.support.requirements import require_program
from tests.unit.deploy.checkout import FIRST, VERBOSE, Checkout

ZONE = 'TIME_ZONE = "America/Los_Angeles"'


@pytest.mark.parametrize("when", ["09:00", "daily", "Mon *-*-* 06:00", "Sat *:0/15", "2099-01-01"])
def test_a_time_gets_the_zone(when: str) -> None:
    assert in_zone(when, "Asia/Tokyo") == f"{when} Asia/Tokyo"
    assert in_zone(when, "") == when


@pytest.mark.parametrize(
    "when", ["09:00 UTC", "09:00 utc", "Mon 06:00 Europe/Berlin", "hourly", "*:0/15", "*-*-* *:30"]
)
def test_a_time_needs_no_zone(when: str) -> None:
    assert in_zone(when, "Asia/Tokyo") == when


@pytest.mark.slow
def test_a_new_deployment(checkout: Checkout) -> None:
    require_program("systemd-analyze")
    checkout.add({"shop/settings.py": ZONE})
    checkout.deploy(*FIRST)
    checkout.pretend_deployed()
    checkout.add({"litefs_settings.py": 'LITEFS_DEPLOY["SCHEDULE"] = {"clearsessions": "2099-01-01 09:00"}'})
    checkout.add({"litefs_settings.py": 'LITEFS_DEPLOY["SCHEDULE"]["pdfs"] = "2001-01-01"'})
    checkout.add({"shop/management/commands/pdfs.py": "raise OSError('only the machines have this library')"})
    result = checkout.deploy("--dry-run", VERBOSE)
    assert "OnCalendar=2099-01-01 09:00 America/Los_Angeles\n" in result.stdout
    assert '"clearsessions" runs next on Thu 2099-01-01 09:00 PST.' in result.stdout
    assert 'Warning: "pdfs" never runs' in result.stdout

    wrong = {"clearsession": "daily", "check --dploy": "daily", "python manage.py check": "daily", "check": "9 am"}
    checkout.add({"litefs_settings.py": f'LITEFS_DEPLOY["SCHEDULE"] = {wrong!r}'})
    refusal = checkout.deploy().refusal
    for text in ("no command 'clearsession'", "arguments: --dploy", "no command 'python'", "is not a valid time"):
        assert text in refusal
