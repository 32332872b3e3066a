"""A site that has grown: its migrations and its shrinking, while visitors read and write."""

import os
import re

import pytest

from tests.system.deploy.machines import Machines
from tests.system.deploy.project import Project, Visits, visitors
from tests.system.deploy.saved_site import MODELS, URLS, database_size, turn_on

MEGABYTES = int(os.environ.get("LITEFS_TEST_MB", "300"))
FILL = f"""
from django.db import connection
for _ in range({MEGABYTES // 10}):
    connection.cursor().execute(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20000) "
        "INSERT INTO guestbook_entry (text, note, title, picture) SELECT '', hex(randomblob(240)), '', '' FROM n"
    )
"""


def unexpected_failures(visits: Visits) -> list[tuple[int, int, str]]:
    """Requests may be refused after a minute."""
    may_refuse = max(visits.longest_write, visits.longest_read) >= 60
    return [it for it in visits.failures if not (may_refuse and it[1] == 503 and "Nothing was saved" in it[2])]


@pytest.mark.exhaustive
def test_a_column_and_shrinking(deployed: Project, machines: Machines) -> None:
    turn_on(machines)
    deployed.replace(URLS, "Entry.objects.values_list", "Entry.objects.exclude(text='').values_list")
    deployed.deploy("manage", "shell", f"--command={FILL}")
    deployed.append(MODELS, "    stars = models.IntegerField(default=3)")
    deployed.manage("makemigrations")

    df = r"printf '#!/bin/sh\necho 200000000\n' > /usr/local/bin/df; chmod +x /usr/local/bin/df"
    machines.run(2, df)  # all machines share one file system
    assert "of free disk space, but web2 has 190.7" in deployed.deploy("--noinput", code=1)
    machines.run(2, "rm /usr/local/bin/df")

    with visitors(machines, 1, 2, 3) as visits:
        found = re.search(r"Requests will wait for about (\d+) s", deployed.deploy("--noinput"))
    assert found is not None
    assert unexpected_failures(visits) == []
    assert visits.longest_write / 2 <= int(found[1]) <= visits.longest_write * 2

    deployed.append("mysite/settings.py", 'LITEFS["READS"] = ["/"]')
    deployed.deploy()
    assert "are unused. SQLite reuses this space" in deployed.deploy("status")
    before = database_size(machines, 1)
    with visitors(machines, 1, 2, 3) as visits:
        output = deployed.deploy("shrink", answers="y\n")
    assert "has shrunk" in output
    assert float(re.findall(r"([\d.]+) MB of it are unused", output.replace(",", ""))[0]) > 0.4 * before / 1e6
    assert unexpected_failures(visits) == []
    assert visits.longest_read < 10
    assert all(database_size(machines, number) < 0.6 * before for number in (1, 2, 3))
    assert deployed.deploy("status").endswith("Healthy.\n")
