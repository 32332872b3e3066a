"""False failovers of an overloaded site. There must be none.

Three deployed machines share one core, and have a backup. A crowd requests a page that computes for 50 ms, at 1.5 times
the site's capacity, and three visitors a second write. Meanwhile, a new release is deployed every five minutes, and
machines freeze for half a second: the primary's in two of three cases. Every second pause comes after 35 quiet
seconds, so that it can meet the shortest lease. About once a minute, a form keeps the GIL for 7 to 25 seconds.
LITEFS_BENCH_MINUTES is the duration.

A false failover is any lost lease, also if the same node gets the next one, and any handover for a defect.
"""

import itertools
import json
import os
import random
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, redirect_stdout, suppress
from pathlib import Path
from statistics import median
from typing import Any

import psutil

from litefs_django.cluster.peers.control import ask
from litefs_django.supervisor.start.launch import LEASE_CONFIG
from tests.benchmarks.crowd import prepare_client
from tests.support.machine import wait_until
from tests.system.deploy.crowd import Crowd
from tests.system.deploy.crowd_requests import add_pages
from tests.system.deploy.machines import FOR_A_SITE, Machines, debian_mirror, fill_with_wheels, image
from tests.system.deploy.project import DOMAIN, Project, request, start_pebble

MINUTES = float(os.environ.get("LITEFS_BENCH_MINUTES", "30"))
NUMBERS = (1, 2, 3)
PAGE = "/crowd/computes/"
OVERLOAD = 1.5
PAUSE = 0.5  # seconds
GAPS = (35, 5)  # seconds before a pause
DEPLOY_INTERVAL = 300  # seconds
BLOCKS = (25, 7, 20, 12)  # seconds for which a form keeps the GIL
BLOCK_GAP = 40  # seconds between two such forms


def run() -> list[dict[str, Any]]:
    with redirect_stdout(sys.stderr), _deployed() as project, Crowd(project.machines) as crowd:
        machines = project.machines
        prepare_client()
        capacity = crowd.capacity(1, PAGE, at_once=2)
        first = _status(machines, 1)["lease"]["state"]["lease"]
        ending = threading.Event()
        with (
            crowd.arriving(OVERLOAD * capacity / len(NUMBERS), PAGE, *NUMBERS) as pages,
            crowd.arriving(1, "/", *NUMBERS, writes=1.0) as writes,
            ThreadPoolExecutor() as pool,
        ):
            pausing = pool.submit(_pause_machines, machines, ending)
            deploying = pool.submit(_deploy_releases, project, ending)
            blocking = pool.submit(_block_server, machines, ending)
            time.sleep(60 * MINUTES)
            ending.set()
        statuses = [_status(machines, number) for number in NUMBERS]
        # A planned change passes the session on. Each other grant has a new one.
        starts = statuses[0]["lease"]["state"]["starts"]
        sessions = {first["session"], *(start["session"] for start in starts if start["grant"] > first["grant"])}
        handovers = [change for status in statuses for change in status["unplanned_changes"] if change["reason"]]
        wait_until(lambda: request(machines, 1)[0] == 200, "the crowd has left")
        stored = set(json.loads(request(machines, 1, "/texts/")[1]))
        if len(sessions) > 1 or handovers:
            for number in NUMBERS:
                print(machines.run(number, "journalctl --unit=litefs-site | grep -E '(litefs_run|lease) \\|'"))
        leases = pausing.result()
        saved = {visit.text for visit in writes if visit.status == 200}
        saved |= {text for text, status in blocking.result().items() if status == 200}
        return [
            {
                "minutes": MINUTES,
                "capacity, pages/s": round(capacity, 1),
                "pages by status": dict(Counter(visit.status for visit in pages)),
                "writes by status": dict(Counter(visit.status for visit in writes)),
                "forms that keep the GIL, by status": dict(Counter(blocking.result().values())),
                "releases": dict(Counter(deploying.result())),
                "pauses": len(leases),
                "the lease before them, s (least, median, most)": [round(of(leases), 2) for of in (min, median, max)],
                "pauses with the shortest lease": leases.count(min(leases)),
                "lost writes": len(saved - stored),
                "false failovers": len(sessions) - 1 + len(handovers),
            }
        ]


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    return [[name, str(value)] for name, value in figures[0].items()]


@contextmanager
def _deployed() -> Iterator[Project]:
    debs = debian_mirror("site", *FOR_A_SITE, debian=13)
    with tempfile.TemporaryDirectory(dir="/var/tmp") as path, Machines(Path(path), debs, image(13)) as machines:
        fill_with_wheels(machines.wheels, "django~=5.2.0", "gunicorn", debian=13)
        machines.set_hosts({DOMAIN: NUMBERS})
        start_pebble(machines)
        project = Project(machines)
        project.create()
        add_pages(project)
        project.write(".env.production", "WEB_CONCURRENCY=1\n")
        machines.builders.clear()
        # All processes that start from now on inherit this.
        os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
        machines.boot(*NUMBERS)
        destinations = [f"root@10.0.0.{number}" for number in NUMBERS]
        project.deploy(DOMAIN, *destinations, "--backup=file:///shared", "--no-copy-data")
        yield project


def _cgroup(machines: Machines, number: int) -> Path:
    name = f"litefs-test-{machines.computer}-{number}"
    root = Path("/sys/fs/cgroup")
    return next(path for path in (root / name, root / "unified" / name) if path.is_dir())


def _status(machines: Machines, number: int) -> dict[str, Any]:
    """Ask a machine's supervisor directly. SSH would take seconds."""
    files = _cgroup(machines, number).rglob("litefs-site.service/cgroup.procs")
    for pid in itertools.chain.from_iterable(file.read_text().split() for file in files):
        with suppress(psutil.NoSuchProcess):
            words = psutil.Process(int(pid)).cmdline()
            if words and words[-1].endswith(LEASE_CONFIG):
                run_path = Path(f"/proc/{pid}/root{words[-1]}").parent
                return dict(ask(run_path, "status", timeout=30))
    raise AssertionError(f"Machine {number} has no lease process.")


def _pause_machines(machines: Machines, ending: threading.Event) -> list[float]:
    """Return the seconds of the last renewal before each pause."""
    leases = []
    for gap in itertools.cycle(GAPS):
        if ending.wait(gap + random.random()):
            break
        lease = wait_until(lambda: (_status(machines, 1)["lease"] or {}).get("state", {}).get("lease"), "a primary")
        primary = int(lease["node"].removeprefix("web"))
        number = random.choice([*NUMBERS, primary, primary, primary])
        freeze = _cgroup(machines, number) / "cgroup.freeze"
        freeze.write_text("1")
        time.sleep(PAUSE)
        freeze.write_text("0")
        leases.append(lease["renewed_for"] or lease["ttl"])
        print(f"Paused web{number}. The lease: {lease['node']}, grant {lease['grant']}, {leases[-1]:.2f} s", flush=True)
    return leases


def _block_server(machines: Machines, ending: threading.Event) -> dict[str, int]:
    """Return the status of each form, by its text."""
    statuses = {}
    for number, seconds in enumerate(itertools.cycle(BLOCKS)):
        if ending.wait(BLOCK_GAP):
            break
        text = f"block-{number}"
        statuses[text], _ = request(machines, random.choice(NUMBERS), f"/crowd/blocks/?seconds={seconds}", text)
        print(f"A form has kept the GIL for {seconds} s: {statuses[text]}", flush=True)
    return statuses


def _deploy_releases(project: Project, ending: threading.Event) -> list[str]:
    """Return for each release if the site has run it afterwards."""
    results = []
    due = time.monotonic() + 60
    while not ending.wait(due - time.monotonic()):
        due += DEPLOY_INTERVAL
        release = project.next_release()
        project.deploy("--noinput", code=None)
        wait_until(lambda: request(project.machines, 1)[0] == 200, "a page is served")
        results.append("deployed" if f'"release": {release},' in request(project.machines, 1)[1] else "not deployed")
    return results
