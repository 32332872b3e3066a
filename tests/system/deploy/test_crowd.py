"""Three machines with 1 GB and one worker each, under more visitors than they can serve."""

import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import pytest

from tests.support.machine import wait_until
from tests.system.deploy.crowd import GAVE_UP, Crowd, Visit
from tests.system.deploy.crowd_requests import SLOTS, STORE, WAITS, add_pages
from tests.system.deploy.machines import Machines
from tests.system.deploy.memory import GIGABYTE
from tests.system.deploy.project import Project, alert_variables, received, request, visitors
from tests.system.deploy.saved_site import FIRST, page, primary

ALL = (1, 2, 3)
SECONDS = 2  # of the page: it takes few visitors, and so little CPU time, to fill all slots


@pytest.mark.exhaustive
@pytest.mark.parametrize("memory", [GIGABYTE], ids=["1GB"])
@pytest.mark.parametrize("server", SLOTS)
def test_busiest_day(project: Project, machines: Machines, server: str) -> None:
    machines.preinstall()
    machines.boot(*ALL)
    add_pages(project)
    # Each overload and each new worker would otherwise begin with 30 s in which visitors give up.
    project.append("mysite/crowd.py", "from litefs_django.server import admission")
    project.append("mysite/crowd.py", "assert admission.BURST > 1\nadmission.BURST = 1")
    project.write(".env.production", f"WEB_CONCURRENCY=1\n{alert_variables('busy')}")
    if server == "asgi":
        project.append("mysite/settings.py", 'ASGI_APPLICATION = "mysite.asgi.application"')
        # Filling the default number of slots on three machines needs more than two cores.
        project.append(".env.production", f"GUNICORN_CMD_ARGS=--threads={SLOTS['wsgi']}")
    assert project.deploy(*FIRST, "--no-copy-data").endswith("Healthy.\n")
    serve_slow_visitors(machines)
    stay_up(machines)
    deploy_and_alert(project, machines)
    lose_the_primary(machines)
    assert_enough_memory(machines)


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


def stay_up(machines: Machines) -> None:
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


def serve_slow_visitors(machines: Machines) -> None:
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
        wait_until(lambda: page(machines, first)["entry"] == f"web{first}", "it serves its own visitors", timeout=20)
    assert_enough_memory(machines)
    assert (transfers.failures, transfers.completed) == ([], 6)
    assert others.failures == []
    assert primary(machines) == first


def deploy_and_alert(project: Project, machines: Machines) -> None:
    first = primary(machines)
    release = project.next_release()
    with visitors(machines, *ALL) as others, overload(machines, *ALL) as visits:
        project.deploy()
        assert [page(machines, number)["release"] for number in ALL] == [release] * 3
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


def lose_the_primary(machines: Machines) -> None:
    lost = primary(machines)
    with overload(machines, *(number for number in ALL if number != lost), lost) as visits:
        assert_enough_memory(machines)
        machines.cut_power(lost)
        wait_until(
            lambda: any(it.text and it.status == 200 and it.body != b"web%d" % lost for it in list(visits)),
            "another machine writes",
        )
        wait_for_writes(visits, refused=0)
