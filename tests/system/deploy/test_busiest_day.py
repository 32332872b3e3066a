"""A site grows from one machine to three, each with 1 GB and one worker, and gets more visitors than they can serve.

LITEFS_TEST_MB sets the size of its database.
"""

import json
import os
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import pytest

from tests.support.machine import wait_until
from tests.system.deploy.crowd import GAVE_UP, Crowd, Visit
from tests.system.deploy.crowd_requests import SLOTS, STORE, WAITS, add_pages
from tests.system.deploy.guestbook import ALL, database_size, page, primary, releases, texts, wait_until_it_serves
from tests.system.deploy.machines import (
    COMPUTER,
    Machines,
)
from tests.system.deploy.memory import GIGABYTE
from tests.system.deploy.project import (
    DOMAIN,
    SETTINGS,
    URLS,
    Project,
    Visits,
    alert_variables,
    received,
    request,
    visitors,
)
from tests.system.deploy.story import tell

SECONDS = 2  # of the page: it takes few visitors, and so little CPU time, to fill all slots
ASGI = 'ASGI_APPLICATION = "mysite.asgi.application"'
ODD_TEXT = """50% of $HOME "é" \\n ;"""
NOTE_COMMAND = """
import sys, time
from django.core.management.base import BaseCommand
from guestbook.models import Entry

class Command(BaseCommand):
    def add_arguments(self, parser):
        parser.add_argument("text")
        parser.add_argument("--forever", action="store_true")

    def handle(self, text, forever, **options):
        Entry.objects.create(text=text)
        time.sleep(1e6 if forever else 0)
"""

MEGABYTES = int(os.environ.get("LITEFS_TEST_MB", "300"))
FILL = f"""
from django.db import connection
for _ in range({MEGABYTES // 10}):
    connection.cursor().execute(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20000) "
        "INSERT INTO guestbook_entry (text, note, title, picture) SELECT '', hex(randomblob(240)), '', '' FROM n"
    )
"""


@pytest.mark.exhaustive
@pytest.mark.alone
@pytest.mark.parametrize("memory", [GIGABYTE], ids=["1GB"])
def test_busiest_day(project: Project) -> None:
    tell(
        project,
        deploy_asgi_on_one_machine,
        grow_to_three_machines,
        migrate_while_the_old_release_serves,
        serve_slow_visitors,
        stay_up,
        change_to_wsgi,
        serve_slow_visitors,
        stay_up,
        deploy_and_get_an_alert,
        open_20000_connections,
        migrate_a_large_database,
        shrink_it,
        lose_the_primary,
    )


def deploy_asgi_on_one_machine(project: Project, machines: Machines) -> None:
    machines.preinstall()
    machines.boot(1)
    machines.set_hosts({DOMAIN: [1]})
    (project.path / "requirements.txt").unlink()
    project.write("pyproject.toml", '[project]\nname = "mysite"\ndependencies = ["django~=5.2.0", "litefs-django"]\n')
    project.append("mysite/settings.py", ASGI)
    project.write("guestbook/management/commands/note.py", NOTE_COMMAND)
    project.replace(URLS, "Entry.objects.values_list", "Entry.objects.exclude(text='').values_list")
    add_pages(project)
    # Each overload and each new worker would otherwise begin with 30 s in which visitors give up.
    project.append("mysite/crowd.py", "from litefs_django.server import admission")
    project.append("mysite/crowd.py", "assert admission.BURST > 1\nadmission.BURST = 1")
    # Filling ASGI's default number of slots on three machines needs more than two cores.
    project.write(".env.production", f"WEB_CONCURRENCY=1\nGUNICORN_CMD_ARGS=--threads={SLOTS['wsgi']}\n")
    project.write_first_settings(DOMAIN, "root@10.0.0.1")
    jobs = {"WORKERS": ["python manage.py note worker --forever"], "SCHEDULE": {f"note '{ODD_TEXT}'": "*:*:0/5"}}
    project.append(SETTINGS, f"LITEFS_DEPLOY |= {jobs!r}")
    project.append(SETTINGS, f'LITEFS["READS"] = ["{WAITS}"]')  # so that a crowd overloads each machine
    project.deploy_healthy(DOMAIN, "root@10.0.0.1", "--no-copy-data")
    assert "uvicorn" in machines.run(1, "ls /srv/litefs-site/current/venv/bin")
    wait_until(lambda: {"worker", ODD_TEXT} <= set(texts(machines, 1)), "the worker and the command have run")


def grow_to_three_machines(project: Project, machines: Machines) -> None:
    machines.boot(2, 3)
    machines.set_hosts({DOMAIN: ALL})
    project.append(SETTINGS, 'LITEFS_DEPLOY["SCHEDULE"] = {}')
    project.replace(SETTINGS, '"root@10.0.0.1",', '"root@10.0.0.1", "web2": "root@10.0.0.2", "web3": "root@10.0.0.3",')
    with visitors(machines, 1) as visits:
        project.deploy_healthy()
    assert visits.failures == []
    assert "scheduled" not in machines.run(1, "systemctl list-timers --all; ls /etc/systemd/system")
    assert page(machines, 3)["client"] == COMPUTER
    assert [machines.ssh(number, "pgrep -cf 'note worke[r]'").stdout for number in ALL].count("1\n") == 1


def migrate_while_the_old_release_serves(project: Project, machines: Machines) -> None:
    """The column is nullable, so it stays after the rollback."""
    project.add_column("likes", is_nullable=True)
    project.next_release()
    with visitors(machines, *ALL) as visits:
        assert "The running release serves during the migrations." in project.deploy()
        assert "unapply" not in project.deploy("rollback")
    assert visits.failures == []
    assert releases(machines) == {1}


def change_to_wsgi(project: Project, machines: Machines) -> None:
    """The site also gets alerts, and a longer lease, which all nodes must get at once."""
    project.replace("mysite/settings.py", ASGI, "")
    project.append(".env.production", alert_variables("busy"))
    project.append(SETTINGS, 'LITEFS["LEASE_TTL"] = 4')
    with visitors(machines, *ALL):
        output = project.deploy()
    assert "all nodes at once" in output
    assert output.endswith(("Healthy.\n", "Healthy, except for the overload.\n"))  # that of the last step
    assert "uvicorn" not in machines.run(1, "ls /srv/litefs-site/current/venv/bin")


@contextmanager
def overload(machines: Machines, *numbers: int) -> Iterator[list[Visit]]:
    """Offer 1.5 times the capacity: in reads to each of three machines, and in writes to their primary.

    At the end, check that each write is saved or not, as its response says.
    """
    capacity = SLOTS["wsgi"] / SECONDS
    path = f"{WAITS}?seconds={SECONDS}"
    with Crowd(machines) as crowd:
        crowd.open_connections(80, *numbers)
        with crowd.arriving(2 * capacity, path, *numbers, writes=0.25) as visits:
            wait_for_writes(visits, refused=3)
            yield visits
    print("Visits by machine and status:", sorted(Counter((it.machine, it.status) for it in visits).items()))
    assert [visit for visit in visits if visit.status == 503 and "\nretry-after: " not in visit.head] == []

    def saved() -> set[str]:
        return set(json.loads(request(machines, numbers[0], "/texts/")[1]))

    def last_is_saved() -> bool:
        return request(machines, numbers[0], text=last)[0] == 200

    last = f"after {visits[-1].ended}"
    wait_until(last_is_saved, "the site accepts writes")
    wait_until(lambda: last in saved(), "the machine has all earlier writes")
    assert writes(visits, 200) - saved() == set()
    assert writes(visits, 503) & saved() == set()


def writes(visits: Sequence[Visit], status: int) -> set[str]:
    return {visit.text for visit in list(visits) if visit.text and visit.status == status}


def wait_for_writes(visits: list[Visit], *, refused: int) -> None:
    """Wait for 20 further writes that succeed, and for so many further refusals of writes."""
    start = len(visits)
    wait_until(
        lambda: len(writes(visits[start:], 200)) >= 20 and len(writes(visits[start:], 503)) >= refused,
        "writes are saved and refused",
        context=lambda: str(Counter(visit.status for visit in visits[start:])),
    )


def assert_served_or_refused(visits: Sequence[Visit]) -> None:
    assert [visit for visit in visits if visit.status not in (200, 503)][:10] == []


def assert_enough_memory(machines: Machines) -> None:
    print("Peak memory in MB:", {number: memory.peak // 10**6 for number, memory in machines.memory.items()})
    assert [machines.memory[number].oom_kills() for number in machines.running] == [0] * len(machines.running)


def stay_up(project: Project, machines: Machines) -> None:
    """Each machine serves its own visitors, passes its health check, and keeps its role."""
    first = primary(machines)
    with (
        visitors(machines, *ALL) as others,
        Crowd(machines) as balancer,
        balancer.arriving(2, "/litefs/serving", *ALL) as checks,
        overload(machines, *ALL) as visits,
    ):
        # Longer than a lease and the health checks of Caddy.
        enough = len(checks) + len(ALL) * 20
        wait_until(lambda: len(checks) > enough, "each machine was checked 20 more times")
    assert_served_or_refused(visits)
    assert [check for check in checks if check.status != 200] == []
    assert others.failures == []
    answered = {(bool(it.text), it.machine, it.body.decode()) for it in visits if it.status == 200}
    assert answered <= {(False, it, f"web{it}") for it in ALL} | {(True, it, f"web{first}") for it in ALL}
    assert primary(machines) == first


def serve_slow_visitors(project: Project, machines: Machines) -> None:
    first = primary(machines)
    assert request(machines, first, STORE, "file")[0] == 200
    with (
        visitors(machines, *ALL) as others,
        Crowd(machines) as crowd,
        crowd.slow_transfers(first, 200, finishing=3) as transfers,
    ):
        wait_until(
            lambda: transfers.under_way == 400 or transfers.failures,
            "all have begun",
            timeout=300,
            context=transfers.__repr__,
        )
        others.wait_for_more()
        # The fast beginnings of the transfers may have made Caddy use another machine.
        wait_until_it_serves(machines, first, timeout=20)
    assert_enough_memory(machines)
    assert (transfers.failures, transfers.completed) == ([], 6)
    assert others.failures == []
    assert primary(machines) == first


def deploy_and_get_an_alert(project: Project, machines: Machines) -> None:
    first = primary(machines)
    release = project.next_release()
    with visitors(machines, *ALL) as others, overload(machines, *ALL) as visits:
        project.deploy()
        assert releases(machines) == {release}
        wait_until(lambda: received(machines, "busy"), "the alert has arrived", timeout=360)
        wait_for_writes(visits, refused=20)
    (alert,) = received(machines, "busy").splitlines()
    print(alert)
    assert "overloaded" in alert
    assert "waits" in alert
    assert not re.search("(?i)restart", alert)
    # On a busy host, a new server may need longer to start than a visitor waits.
    assert_served_or_refused([visit for visit in visits if visit.status != GAVE_UP])
    assert sum(visit.status == GAVE_UP for visit in visits) < len(visits) / 100
    assert others.failures == []
    assert primary(machines) == first


def open_20000_connections(project: Project, machines: Machines) -> None:
    first = primary(machines)
    with Crowd(machines) as crowd:
        served, refused = crowd.storm(20_000, first)
        print(f"Served: {served}, refused: {refused}, peak: {machines.memory[first].peak // 10**6} MB")
        assert 4900 <= served <= 5000
        assert served + refused == 20_000
        machines.run(first, "true")
        assert request(machines, first % 3 + 1, text="forwarded")[0] == 200
        with crowd.arriving(50, "/", first, writes=0.2, seconds=4) as visits:
            wait_until(lambda: len(visits) == 200, "the open connections are used")
        assert {visit.status for visit in visits} == {200}
    wait_until(lambda: request(machines, first)[0] == 200, "it accepts visitors again")
    assert primary(machines) == first
    assert_enough_memory(machines)
    other = first % 3 + 1
    machines.run(other, "nft flush ruleset; systemctl restart caddy; nft list table inet litefs_connections")


def unexpected_failures(visits: Visits) -> list[tuple[int, int, str]]:
    """Requests may be refused after a minute."""
    may_refuse = max(visits.longest_write, visits.longest_read) >= 60
    return [it for it in visits.failures if not (may_refuse and it[1] == 503 and "Nothing was saved" in it[2])]


def migrate_a_large_database(project: Project, machines: Machines) -> None:
    """The deploy's estimate of the wait is right within a factor of two."""
    project.deploy("manage", "shell", f"--command={FILL}")
    project.add_column("stars")
    project.append(SETTINGS, 'LITEFS["READS"] = ["/"]')  # for the next step

    df = r"printf '#!/bin/sh\necho 200000000\n' > /usr/local/bin/df; chmod +x /usr/local/bin/df"
    machines.run(2, df)  # all machines share one file system
    assert "web2 has 190.7" in project.deploy("--noinput", code=1)
    machines.run(2, "rm /usr/local/bin/df")

    with visitors(machines, *ALL) as visits:
        (estimate,) = re.findall(r"will wait for about (\d+) s", project.deploy("--noinput"))
    assert unexpected_failures(visits) == []
    assert visits.longest_write / 2 <= int(estimate) <= visits.longest_write * 2


def shrink_it(project: Project, machines: Machines) -> None:
    """The migration has rebuilt the table, so half of the file is unused."""
    assert "`shrink`" in project.deploy("status")
    before = database_size(machines, 1)
    with visitors(machines, *ALL) as visits:
        output = project.deploy_healthy("shrink", answers="y\n")
    assert float(re.findall(r"([\d.]+) MB of it are unused", output.replace(",", ""))[0]) > 0.4 * before / 1e6
    assert unexpected_failures(visits) == []
    assert visits.longest_read < 10
    assert all(database_size(machines, number) < 0.6 * before for number in ALL)


def lose_the_primary(project: Project, machines: Machines) -> None:
    lost = primary(machines)
    with overload(machines, *(number for number in ALL if number != lost), lost) as visits:
        assert_enough_memory(machines)
        machines.cut_power(lost)
        wait_until(
            lambda: any(it.text and it.status == 200 and it.body != b"web%d" % lost for it in list(visits)),
            "another machine writes",
        )
        wait_for_writes(visits, refused=0)
    assert_enough_memory(machines)
