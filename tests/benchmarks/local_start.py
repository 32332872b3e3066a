"""Seconds until litefs_local prints its URLs, with this version and with the last release.

The project is that of startproject, with a migrated database and 100 uploads. In the second row, it also has a
node_modules and a .venv of 1 GB each, in files of 32 kB. The versions take LITEFS_BENCH_ROUNDS turns.
"""

from __future__ import annotations

import compileall
import os
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

from tests.released import LAST, unpack
from tests.support.local_cluster import Local
from tests.support.machine import ROOT, litefs
from tests.unit.deploy.checkout import Checkout

ROUNDS = int(os.environ.get("LITEFS_BENCH_ROUNDS", "5"))
TARGET = 1.2
FILE_SIZE = 32 << 10


def run() -> list[dict[str, Any]]:
    with tempfile.TemporaryDirectory(prefix="litefs-bench-") as directory:
        packages = {"old": unpack(LAST, Path(directory, "released")), "new": ROOT}
        for package in packages.values():
            compileall.compile_dir(package / "litefs_django", quiet=1)
        checkout = Checkout(Path(directory))
        checkout.add({"shop/settings.py": 'MEDIA_ROOT = BASE_DIR / "media"\nMEDIA_URL = "media/"'})
        checkout.manage("migrate")
        _fill(checkout.path / "media", 100)
        local = Local(checkout, litefs())
        small = _compare(local, packages)
        checkout.add({".venv/pyvenv.cfg": ""})
        for name in ("node_modules", ".venv"):
            _fill(checkout.path / name, (1 << 30) // FILE_SIZE)
        os.sync()
        return [{"project": "small", **small}, {"project": "with node_modules and .venv", **_compare(local, packages)}]


def _fill(directory: Path, count: int) -> None:
    content = os.urandom(FILE_SIZE)
    for number in range(count):
        path = directory / str(number // 10) / f"{number}.bin"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)


def _compare(local: Local, packages: dict[str, Path]) -> dict[str, list[float]]:
    seconds: dict[str, list[float]] = {side: [] for side in packages}
    for number in range(ROUNDS):
        for side in sorted(packages, reverse=bool(number % 2)):
            local.variables["PYTHONPATH"] = str(packages[side])
            began = time.monotonic()
            with local.serving():
                seconds[side].append(time.monotonic() - began)
    return seconds


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    lines = [["project", LAST, "this version", f"ratio (<= {TARGET})"]]
    for row in figures:
        cells = [f"{median(it):.1f} s ({min(it):.1f} to {max(it):.1f})" for it in (row["old"], row["new"])]
        lines.append([row["project"], *cells, f"{median(row['new']) / median(row['old']):.2f}"])
    return lines
