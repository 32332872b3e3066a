"""Our workers beside the stock ones: statuses, time and peak memory for each kind of ordinary traffic.

Arguments select kinds and interfaces, for example `workers gallery pictures wsgi`. Each figure is from one run on a new
worker, without LiteFS. LITEFS_BENCH_SECONDS (1.5) is the length of the traffic, and LITEFS_BENCH_SEED (0) its seed.
"""

import os
from typing import Any

from tests.support.oracle.kinds import KINDS, generate
from tests.support.oracle.replay import INTERFACES, OURS, STOCK, Outcome, replay

SELECTABLE_PARTS = (*KINDS, *INTERFACES)
SECONDS = float(os.environ.get("LITEFS_BENCH_SECONDS", "1.5"))
SEED = int(os.environ.get("LITEFS_BENCH_SEED", "0"))
TARGET = 1.25

Figures = dict[str, Any]


def run(*parts: str) -> Figures:
    interfaces = [part for part in parts if part in INTERFACES] or INTERFACES
    kinds = [part for part in parts if part in KINDS] or KINDS
    return {f"{interface} {kind}": _compare(interface, kind) for interface in interfaces for kind in kinds}


def _compare(interface: str, kind: str) -> Figures:
    requests = generate(kind, seed=SEED, seconds=SECONDS)
    return {
        "stock": _figures(replay(requests, interface, STOCK[interface])),
        "ours": _figures(replay(requests, interface, OURS[interface])),
    }


def _figures(outcome: Outcome) -> Figures:
    return {
        "statuses": outcome.statuses,
        "replaced": outcome.was_replaced,
        "seconds": outcome.seconds,
        "megabytes": outcome.peak_bytes / 1e6,
    }


def table(figures: Figures) -> list[list[str]]:
    lines = [["traffic", "our statuses", "stock statuses", "time (ours / stock, s)", "peak memory (MB)"]]
    for name, sides in figures.items():
        ours = sides["ours"]
        stock = sides["stock"]
        ratios = [_ratio(ours[figure], stock[figure]) for figure in ("seconds", "megabytes")]
        lines.append([name, _statuses(ours), _statuses(stock), *ratios])
    lines.append(["target", "the same", "", f"at most {TARGET}", f"at most {TARGET}"])
    return lines


def _statuses(side: Figures) -> str:
    counts = ", ".join(f"{count} x {status}" for status, count in side["statuses"].items())
    return f"{counts}, worker replaced" if side["replaced"] else counts


def _ratio(ours: float, stock: float) -> str:
    return f"{ours / stock:.2f} ({ours:.1f} / {stock:.1f})"
