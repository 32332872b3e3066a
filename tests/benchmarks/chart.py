"""Draw the result of `crowd` with `--json`, from stdin, into docs/images."""

import json
import sys
from itertools import product
from typing import Any

import matplotlib as mpl
from matplotlib import pyplot

from tests.support.machine import ROOT


def main() -> None:
    mpl.rcParams |= {"svg.fonttype": "none", "svg.hashsalt": "litefs_django", "font.family": "sans-serif"}
    _draw_crowd(json.load(sys.stdin)["figures"])
    pyplot.savefig(ROOT / "docs/images/crowd.svg", metadata={"Date": None})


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
            axis.plot(*zip(*row["steps"], strict=True), "o-", color="#44b78b", label="served")
        axis.set_title(f"{panel[0].upper()}, a page that {panel[1]}", fontsize="medium")
        axis.set_xticks(range(6))
    figure.supxlabel("offered / capacity", fontsize="medium")
    figure.supylabel("served within 10 s / capacity", fontsize="medium")
    axes[0, 0].legend()


if __name__ == "__main__":
    main()
