"""One worker under a lasting overload, without Caddy and LiteFS. Arguments select crowds and interfaces.

A burst may last for LITEFS_BENCH_SECONDS (2) here. The figures are those after the first refusals. The
capacity follows from the cost of the page. Beside the crowd, visitors ask for `another path` of its view, and for
`another view`. Both pages wait for 0.2 s.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

import aiohttp

from litefs_django.server.admission import PATIENCE
from tests.support.oracle.kinds import THREADS
from tests.support.oracle.replay import INTERFACES, OURS, gunicorn

BURST = float(os.environ.get("LITEFS_BENCH_SECONDS", "2"))
WINDOW = max(8, BURST)
START = BURST + PATIENCE
END = START + WINDOW
TIMEOUT = 8
OTHERS = {"another path": "/view0/1/?wait=0.2", "another view": "/view1/0/?wait=0.2"}
OTHER_RATE = 8

# The URL, the capacity, and the requests a second.
CROWDS = {
    "quick": ("/view0/0/?compute=0.01", 100, 300),
    "computes": ("/view0/0/?compute=0.05", 20, 100),
    "many_paths": ("/view0/{number}/?compute=0.05", 20, 100),
    "slightly_more": ("/view0/0/?compute=0.05", 20, 26),
    "heavy": ("/view0/0/?compute=0.5", 2, 20),
    "waits": ("/view0/0/?wait=1", THREADS, 80),
    "waits_long": ("/view0/0/?wait=6", THREADS / 6, 4),
    "loops": ("/view0/0/?compute=60", 0, 1),
    "hangs": ("/view0/0/?wait=60", 0, 20),
    "hangs_anywhere": ("/view2/{number}/?wait=60", 0, 20),
}
SELECTABLE_PARTS = (*CROWDS, *INTERFACES)

Figures = dict[str, Any]


@dataclass(frozen=True)
class Visit:
    began: float
    seconds: float
    status: int  # 0 if the visitor has given up


def run(*parts: str) -> Figures:
    interfaces = [part for part in parts if part in INTERFACES] or INTERFACES
    crowds = [part for part in parts if part in CROWDS] or CROWDS
    figures = {}
    with tempfile.TemporaryDirectory() as directory:
        config = Path(directory, "config.py")
        for interface in interfaces:
            for crowd in crowds:
                # A crowd that waits would have to be much larger to fill the places of ASGI.
                threads = THREADS if "wait" in CROWDS[crowd][0] else 1
                config.write_text(
                    f"from litefs_django.server import admission\nadmission.BURST = {BURST}\nthreads = {threads}"
                )
                with gunicorn(interface, OURS[interface], Path(directory, "log"), f"--config={config}") as url:
                    figures[f"{interface} {crowd}"] = dict(_figures(crowd, *asyncio.run(_play(url, crowd))))
    return figures


async def _play(url: str, crowd: str) -> list[list[Visit]]:
    async def visit(path: str, began: float) -> Visit:
        await asyncio.sleep(zero + began - time.monotonic())
        try:
            async with asyncio.timeout(TIMEOUT), session.get(path) as response:
                status = response.status
        except (aiohttp.ClientError, OSError):
            status = 0
        return Visit(began, time.monotonic() - zero - began, status)

    async def arrive(path: str, rate: int) -> list[Visit]:
        return await asyncio.gather(*(visit(path.format(number=it), it / rate) for it in range(int(END * rate))))

    path, _, rate = CROWDS[crowd]
    async with aiohttp.ClientSession(url, connector=aiohttp.TCPConnector(limit=0, force_close=True)) as session:
        (await session.get("/pid/")).close()
        zero = time.monotonic()
        return await asyncio.gather(arrive(path, rate), *(arrive(other, OTHER_RATE) for other in OTHERS.values()))


def _figures(crowd: str, visits: list[Visit], *others: list[Visit]) -> Iterator[tuple[str, float | None]]:
    _, capacity, _ = CROWDS[crowd]
    served = sum(it.status == 200 and START <= it.began + it.seconds < END for it in visits)
    late = [it for it in visits if it.began >= START]
    yield "served", served / WINDOW / capacity if capacity else None
    early = sum(it.status == 200 and it.began + it.seconds < START for it in visits)
    yield "served before", early / START / capacity if capacity else None
    yield "slowest 503, s", max((it.seconds for it in late if it.status == 503), default=None)
    yield "no answer", sum(not it.status for it in late) / len(late)
    for name, group in zip(OTHERS, others, strict=True):
        late = [it for it in group if it.began >= START]
        yield f"{name}: served", sum(it.status == 200 for it in late) / len(late)
        yield f"{name}: s", median(it.seconds for it in late)


def table(figures: Figures) -> list[list[str]]:
    lines = [["crowd", *next(iter(figures.values()))]]
    for name, row in figures.items():
        lines.append([name, *("none" if value is None else f"{value:.2f}" for value in row.values())])
    return lines
