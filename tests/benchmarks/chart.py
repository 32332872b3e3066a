"""Draw the result of `replicas`, `commits` or `crowd` with `--json`, from stdin, into docs/images."""

from __future__ import annotations

import json
import sys
from itertools import product
from typing import Any

import matplotlib as mpl
from matplotlib import pyplot

from tests.support.machine import ROOT

IMAGES = ROOT / "docs/images"
SIDES = {"three nodes": "#44b78b", "LiteFS alone": "#c9f0dd", "PostgreSQL": "#336791"}
WORKERS = {"before": ("001e453a", "#ba2121"), "after": ("this version", "#44b78b")}
PANELS = {"connections": "connections", "megabytes": "size of the database (MB)", "databases": "databases"}


def main() -> None:
    result = json.load(sys.stdin)
    mpl.rcParams |= {"svg.fonttype": "none", "svg.hashsalt": "litefs_django", "font.family": "sans-serif"}
    draw = {"commits": _draw_commits, "crowd": _draw_crowd, "replicas": _draw_replicas}[result["benchmark"]]
    draw(result["figures"])
    pyplot.savefig(IMAGES / f"{result['benchmark']}.svg", metadata={"Date": None})


def _draw_commits(figures: list[dict[str, Any]]) -> None:
    _, axes = pyplot.subplots(1, 2, figsize=(9, 3), layout="constrained", sharey=True)
    for axis, work in zip(axes, ("create", "atomic"), strict=True):
        for offset, (side, color) in enumerate(SIDES.items(), -1):
            rows = [row for row in figures if (row["work"], row["side"]) == (work, side)]
            places = [place + offset / 4 for place in range(len(rows))]
            axis.bar(places, [row["per second"] for row in rows], 1 / 4, color=color, label=side)
        axis.set_xticks(range(len(rows)), [row["load"] for row in rows])
        axis.set_title(f"{work}()")
    axes[0].set_ylabel("transactions per second")
    axes[1].legend()


def _draw_crowd(figures: list[dict[str, Any]]) -> None:
    rows = [row for row in figures if "steps" in row]
    servers = dict.fromkeys(row["server"] for row in rows)
    pages = dict.fromkeys(row["page"] for row in rows)
    size = (9, 0.5 + 2.25 * len(servers))
    figure, axes = pyplot.subplots(
        len(servers), len(pages), figsize=size, layout="constrained", sharey=True, squeeze=False
    )
    for axis, panel in zip(axes.flat, product(servers, pages), strict=True):
        axis.plot([0, 1, 5], [0, 1, 1], ":", color="#888888", label="capacity")
        for row in (row for row in rows if (row["server"], row["page"]) == panel):
            label, color = WORKERS[row["side"]]
            axis.plot(*zip(*row["steps"], strict=True), "o-", color=color, label=label)
        axis.set_title(f"{panel[0].upper()}, a page that {panel[1]}", fontsize="medium")
        axis.set_xticks(range(6))
    figure.supxlabel("offered / capacity", fontsize="medium")
    figure.supylabel("served within 10 s / capacity", fontsize="medium")
    axes[0, 0].legend()


def _draw_replicas(figures: list[dict[str, Any]]) -> None:
    rows = [row for row in figures if not row["is_atomic"]]
    _, axes = pyplot.subplots(1, len(PANELS), figsize=(9, 3), layout="constrained", sharey=True)
    for axis, (key, label) in zip(axes, PANELS.items(), strict=True):
        found = [row for row in rows if _is_in_panel(row, key)]
        values = [str(row[key]) for row in found]
        axis.bar(values, [row["pages_per_s"] for row in found], color="#44b78b")
        delays = axis.twinx()
        delays.plot(values, [row["p99_ms"] for row in found], "o-", color="#0c4b33")
        delays.set_ylim(0, 1.2 * max(row["p99_ms"] for row in rows))
        axis.set_xlabel(label)
        if axis is axes[0]:
            axis.set_ylabel("pages per second (bars)")
        if axis is axes[-1]:
            delays.set_ylabel("delay of a write, p99, ms (line)")
        else:
            delays.set_yticklabels([])


def _is_in_panel(row: dict[str, Any], key: str) -> bool:
    others = {"connections": 4, "megabytes": 10, "databases": 1}
    return all(row[name] == value for name, value in others.items() if name != key)


if __name__ == "__main__":
    main()
