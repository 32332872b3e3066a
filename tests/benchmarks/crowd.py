"""A crowd on a deployed machine with 1 GB and one worker.

Run it as root, after `tox run -e deploy --notest`: .tox/deploy/bin/python -m tests.benchmarks.crowd [PART ...] [--json]

- `waits`, `computes`, `reads`: a page that sleeps for 1 s, one that computes for 50 ms, and one that reads 20 rows. The
  capacity is the rate for a few visitors who wait for each answer. Then the crowd rises without a pause, through the
  multiples in STEPS. A page counts as served if it takes at most 10 s. `first 30 s` is the served share of the capacity
  at the beginning of the overload. The other shares and the times of a 503 leave out those 30 s. At the end, half the
  capacity arrives. The site has recovered when no later page takes 0.5 s longer than at the beginning.
  The visitors share 4,000 connections. Waiting for a free one counts as part of a page's time.
- `slow`: the median time of a small page beside 200 slow uploads and 200 slow downloads, and without them.
"""

import argparse
import gc
import json
import resource
import sys
import tempfile
import time
from asyncio.sslproto import SSLProtocol
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, redirect_stdout, suppress
from pathlib import Path
from statistics import median
from typing import Any

from tests.support.machine import wait_until
from tests.system.deploy.crowd import MAX_CONNECTIONS, VISIT_TIMEOUT, Crowd, Visit
from tests.system.deploy.crowd_requests import FILL, SLOTS, STORE, add_pages
from tests.system.deploy.machines import Machines, debian_mirror, fill_with_wheels, image
from tests.system.deploy.memory import GIGABYTE
from tests.system.deploy.project import DOMAIN, Project, request, start_pebble

PARTS = (("wsgi", "asgi"), ("waits", "computes", "reads", "slow"))
STEPS = {0.5: 4, 1.0: 4, 1.5: 40, 3.0: 6, 5.0: 6}  # multiples of the capacity, and their seconds
OVERLOAD = 1.5  # the first step above the capacity
BURST = 30  # seconds of an overload in which the worker lets requests wait
SETTLING = 1  # seconds at the beginning of each other step that do not count
AFTERWARDS = 6  # seconds
TARGETS = "Targets: served at least 0.7 (goal 0.9), a 503 within 5 s, recovery within 5 s, a ratio of at most 2."
ASGI = 'ASGI_APPLICATION = "mysite.asgi.application"\n'


@contextmanager
def new_project() -> Iterator[Project]:
    debs = debian_mirror("site", "caddy", "ca-certificates", "curl", "fuse3", "nftables", "python3-venv", debian=13)
    with tempfile.TemporaryDirectory(dir="/var/tmp") as path, Machines(Path(path), debs, image(13)) as machines:
        fill_with_wheels(machines.wheels, "django~=5.2.0", "gunicorn", "uvicorn[standard]", "uvicorn-worker", debian=13)
        machines.set_hosts({DOMAIN: [1]})
        start_pebble(machines)
        project = Project(machines)
        project.create()
        add_pages(project)
        project.write(".env.production", "WEB_CONCURRENCY=1\n")
        machines.memory_limit = GIGABYTE
        machines.builders.clear()  # all packages have wheels
        machines.boot(1)
        yield project


def deploy(project: Project, server: str) -> None:
    settings = (project.path / "mysite/settings.py").read_text().replace(ASGI, "")
    project.write("mysite/settings.py", settings + ASGI if server == "asgi" else settings)
    is_first = not (project.path / "litefs_settings.py").exists()
    # The last crowd may still count as a problem, and so change the exit code.
    output = project.deploy(*((DOMAIN, "root@10.0.0.1", "--no-copy-data") if is_first else ()), code=None)
    assert "\nHealthy" in output or "is deployed nevertheless" in output, output


def restart_site(machines: Machines) -> None:
    """Drop the queues and the memory that the last row has left."""
    machines.run(1, "systemctl stop litefs-site.socket litefs-site; systemctl restart caddy litefs-site")
    wait_until(lambda: request(machines, 1, text="again")[0] == 200, "the site is back")


def prepare_client() -> None:
    """Let this process hold thousands of connections at little cost."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    SSLProtocol.max_size = 1 << 15  # asyncio allocates 256 KB for each connection
    gc.set_threshold(100_000)


def rising_crowd(machines: Machines, server: str, page: str) -> dict[str, Any]:
    assert request(machines, 1, FILL, "rows")[0] == 200
    path = f"/crowd/{page}/"
    memory = machines.memory[1]
    kills = memory.oom_kills()
    memory.peak = 0
    starts = []
    groups = []
    # Visitors outlast the burst: they need the most memory then, and no new handshakes.
    with Crowd(machines, timeout=BURST + VISIT_TIMEOUT) as crowd:
        capacity = crowd.capacity(1, path, {"waits": SLOTS[server], "computes": 2, "reads": 8}[page])
        if page == "reads":  # at its rates, the handshakes would take a whole core
            crowd.open_connections(MAX_CONNECTIONS, 1)
        cpu_before = time.process_time()
        with ExitStack() as stack:
            for multiple, seconds in (*STEPS.items(), (0.5, AFTERWARDS)):
                starts.append(time.monotonic())
                groups.append(stack.enter_context(crowd.arriving(multiple * capacity, path, 1, seconds=seconds)))
                time.sleep(seconds)
        cores = (time.process_time() - cpu_before) / (time.monotonic() - starts[0])
    return {
        **_summarize(groups, starts, capacity),
        "peak MB": memory.peak / 1e6,
        "OOM kills": memory.oom_kills() - kills,
        "client cores": cores,
    }


def _summarize(groups: Sequence[Sequence[Visit]], starts: Sequence[float], capacity: float) -> dict[str, Any]:
    visits = [visit for group in groups for visit in group]
    answers = [visit.ended for visit in visits if visit.status == 200 and visit.seconds <= VISIT_TIMEOUT]

    def served(start: float, end: float) -> float:
        return sum(start < ended <= end for ended in answers) / (end - start) / capacity

    steps = []
    for index, multiple in enumerate(STEPS):
        skipped = BURST if multiple == OVERLOAD else SETTLING
        steps.append((multiple, served(starts[index] + skipped, starts[index + 1])))
    overload = starts[list(STEPS).index(OVERLOAD)]
    refusals = [visit.seconds for visit in visits if visit.status == 503 and visit.began > overload + BURST]
    limit = median(visit.seconds for visit in groups[0]) + 0.5
    late = [visit.began - starts[-1] for visit in groups[-1] if visit.status != 200 or visit.seconds > limit]
    return {
        "capacity": capacity,
        "steps": steps,
        f"first {BURST} s": served(overload, overload + BURST),
        "503 median s": median(refusals) if refusals else None,
        "503 max s": max(refusals, default=None),
        "no answer %": 100 * sum(visit.status not in (200, 503) for visit in visits) / len(visits),
        "recovery s": None if max(late, default=0) > AFTERWARDS - 0.5 else max(late, default=0.0),
    }


def slow_transfers(machines: Machines) -> dict[str, Any]:
    assert request(machines, 1, STORE, "file")[0] == 200
    memory = machines.memory[1]
    kills, memory.peak = memory.oom_kills(), 0
    with Crowd(machines) as crowd:
        alone = _small_pages(crowd)
        with crowd.slow_transfers(1, 200) as transfers:
            with suppress(AssertionError):  # the table shows how many are missing
                wait_until(lambda: transfers.under_way + len(transfers.failures) >= 400, "all have begun", timeout=25)
            time.sleep(2)  # the buffers fill
            beside = _small_pages(crowd)
            running = transfers.under_way
    return {
        "transfers": running,
        "failed": len(transfers.failures),
        "alone ms": _median_ms(alone),
        "beside ms": _median_ms(beside),
        "ratio": _median_ms(beside) / _median_ms(alone),
        "peak MB": memory.peak / 1e6,
        "OOM kills": memory.oom_kills() - kills,
    }


def _small_pages(crowd: Crowd) -> list[Visit]:
    with crowd.arriving(20, "/", 1) as visits:
        time.sleep(3)
    return visits


def _median_ms(visits: Sequence[Visit]) -> float:
    return 1000 * median(visit.seconds if visit.status == 200 else VISIT_TIMEOUT for visit in visits)


def run(servers: Sequence[str], pages: Sequence[str]) -> Iterator[dict[str, Any]]:
    with new_project() as project:
        prepare_client()
        for server in servers:
            deploy(project, server)
            for page in pages:
                machines = project.machines
                row = slow_transfers(machines) if page == "slow" else rising_crowd(machines, server, page)
                print(server, page, row, flush=True)
                yield {"server": server, "page": page, **row}
                restart_site(machines)


def print_table(rows: Sequence[dict[str, Any]]) -> None:
    rows = [{**row, **{f"at {multiple:g}": share for multiple, share in row.get("steps", ())}} for row in rows]
    names = [name for name in rows[0] if name != "steps"]
    lines = [names, *([_cell(row[name]) for name in names] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    print(*("  ".join(map(str.ljust, line, widths, strict=True)).rstrip() for line in lines), sep="\n", end="\n\n")


def _cell(value: object) -> str:
    if isinstance(value, float):
        return f"{value:.2f}" if value < 10 else f"{value:.0f}"
    return "none" if value is None else str(value)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    names = [name for group in PARTS for name in group]
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"measure only these of: {', '.join(names)}")
    parser.add_argument("--json", action="store_true", help="print one JSON object in place of the tables")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(names):
        parser.error(f"Unknown part: {', '.join(sorted(unknown))}. Choose from: {', '.join(names)}.")
    with redirect_stdout(sys.stderr):
        figures = list(run(*([name for name in group if name in options.parts] or group for group in PARTS)))
    if options.json:
        print(json.dumps({"benchmark": "crowd", "figures": figures}, indent=2))
        return
    for is_slow in (False, True):
        if rows := [row for row in figures if (row["page"] == "slow") == is_slow]:
            print_table(rows)
    print(TARGETS)


if __name__ == "__main__":
    main()
