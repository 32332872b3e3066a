"""The free space that a node needs."""

import shutil
from collections.abc import Iterator
from pathlib import Path

from litefs_django.health.rules import Problem, Rule

_MIN_SPACE = 4 << 20  # bytes
_RESERVE = 2 << 30  # bytes for logs and releases; at most a tenth of the disk


def wanted_space(data_path: Path) -> int:
    """Return the bytes that should be free; 0 without permission."""
    try:
        databases_size = sum(path.stat().st_size for path in (data_path / "dbs").glob("*/database"))
        disk_size = shutil.disk_usage(data_path).total
    except OSError:
        return 0
    reserve = min(_RESERVE, disk_size // 10)
    # A migration or a new copy from the primary may need twice the databases' size.
    return max(2 * databases_size, reserve)


def disk_problems(name: str, free: int | None, wanted: int) -> Iterator[Problem]:
    if free is None:
        return
    space = f"{formatted_size(free)} free for DATA_PATH"
    if free < _MIN_SPACE:
        yield Rule.DISK_FULL.problem(f"{name}: the disk is full ({space}), so commits are about to fail.", name)
    elif free < wanted:
        fix = (
            f"Have {formatted_size(wanted)} free: a migration or a new copy from the primary may need twice the "
            "databases' size for as long as RETENTION. LiteFS keeps each transaction that long, in "
            "DATA_PATH/dbs/*/ltx. If many writes have filled the disk, lower RETENTION. `du -xh / | sort -h | tail` "
            "lists the largest directories."
        )
        yield Rule.DISK_LOW.problem(f"{name}: the disk is nearly full ({space}).", name, fix)


def formatted_size(size: int) -> str:
    for unit, name in ((10**9, "GB"), (10**6, "MB")):
        if size >= unit:
            return f"{size / unit:,.1f} {name}"
    return f"{size / 1000:.0f} kB"
