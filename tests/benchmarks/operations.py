"""What an owner's commands take, and how long visitors wait for them, on a small, a usual and a large site.

Run it as root, after `tox run -e deploy --notest`: .tox/deploy/bin/python -m tests.benchmarks operations PART

- `pauses`: the three figures that have a goal, on three deployed machines with a small site and a backup.
- `subcommands`: those of litefs_deploy, on such machines with the usual and the large site.
- `commands`: the litefs_* commands and the URLs of three local nodes, and the start of litefs_local, at each size.

The large site has ten times the rows and uploads of the usual one, so no figure should be more than ten times as high.
The memory is the peak of the command's own process. LITEFS_BENCH_MB is the size of the usual site's database, and
LITEFS_BENCH_TURNS the number of turns in `pauses`, which reports their median.
"""

import os
import sys
from contextlib import redirect_stdout
from statistics import median

from tests.benchmarks import operations_deployed, operations_local
from tests.benchmarks.operations_figures import Figures, Size

SELECTABLE_PARTS = ["pauses", "subcommands", "commands"]
TURNS = int(os.environ.get("LITEFS_BENCH_TURNS", "3"))
MEGABYTES = int(os.environ.get("LITEFS_BENCH_MB", "10"))
GROWTH = 10
SMALL = Size("small", megabytes=0.2, uploads=2)  # beside Django's own tables
USUAL = Size("usual", MEGABYTES, uploads=10 * MEGABYTES)
LARGE = Size("large", GROWTH * USUAL.megabytes, GROWTH * USUAL.uploads)
SIZES = (SMALL, USUAL, LARGE)
# Seconds, on the small site.
GOALS = {
    operations_deployed.DEAD_MACHINE: 3,
    f"{operations_deployed.MIGRATION}: writes wait, s": 2,
    f"{operations_deployed.RESTORE}: writes wait, s": 5,
}


def run(*parts: str) -> dict[str, dict[str, list[float]]]:
    selected = parts or SELECTABLE_PARTS
    figures = Figures()
    with redirect_stdout(sys.stderr):
        if "pauses" in selected:
            operations_deployed.measure_pauses(figures, SMALL, TURNS)
        if "subcommands" in selected:
            operations_deployed.measure_subcommands(figures, [USUAL, LARGE])
        if "commands" in selected:
            for size in SIZES:
                operations_local.measure_commands(figures, size)
                operations_local.measure_local_start(figures, size)
    return figures.values


def table(figures: dict[str, dict[str, list[float]]]) -> list[list[str]]:
    sizes = [f"{size.megabytes:g} MB, {size.uploads:,} uploads" for size in SIZES]
    lines = [["figure", *sizes, "goal", "small / goal", f"large / usual (goal: {GROWTH})"]]
    for figure, by_size in figures.items():
        medians = {name: median(values) for name, values in by_size.items()}
        cells = [_describe(by_size.get(size.name, [])) for size in SIZES]
        if figure in GOALS and SMALL.name in medians:
            cells += [str(GOALS[figure]), f"{medians[SMALL.name] / GOALS[figure]:.2f}"]
        else:
            cells += ["", ""]
        cells.append(f"{medians[LARGE.name] / medians[USUAL.name]:.1f}" if LARGE.name in medians else "")
        lines.append([figure, *cells])
    return lines


def _describe(values: list[float]) -> str:
    if len(values) > 1:
        return f"{median(values):.3g} ({min(values):.3g}-{max(values):.3g})"
    return f"{values[0]:.3g}" if values else ""
