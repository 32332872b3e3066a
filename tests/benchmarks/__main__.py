"""`python -m tests.benchmarks NAME [PART ...] [--json]`: measures side by side, and prints a table or JSON."""

import argparse
import json
import os
import sys
from importlib import import_module

import django

NAMES = (
    "backup caches costs deployed directories distances failover hold hop losses many_files migrations "
    "operations queues site sizes steady strangers versions workers"
)


def main() -> None:
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.unit.settings")
    django.setup()
    from tests.benchmarks import sides

    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks", description=__doc__)
    parser.add_argument("name", choices=NAMES.split(), metavar="NAME", help="one of %(choices)s")
    parser.add_argument("parts", nargs="*", metavar="PART", help="run only these parts, if the benchmark has any")
    parser.add_argument("--json", action="store_true", help="print one JSON object in place of the table")
    options = parser.parse_args()
    benchmark = import_module(f"tests.benchmarks.{options.name}")
    known_parts = getattr(benchmark, "SELECTABLE_PARTS", ())
    if not set(options.parts) <= set(known_parts):
        parser.error(f"the parts of {options.name} are: {', '.join(known_parts) or 'none'}")
    figures = benchmark.run(*options.parts)
    if options.json:
        json.dump({"benchmark": options.name, **sides.machine(), "figures": figures}, sys.stdout, indent=2)
        print()
        return
    if hasattr(benchmark, "report"):
        print(benchmark.report(figures))
        return
    print(", ".join(f"{name} {value}" for name, value in sides.machine().items()))
    lines = benchmark.table(figures)
    widths = [max(len(cell) for cell in column) for column in zip(*lines, strict=True)]
    for line in lines:
        print("  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip())


if __name__ == "__main__":
    main()
