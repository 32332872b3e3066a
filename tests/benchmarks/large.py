"""Time and memory of large transactions on the primary, against Django's sqlite3 ENGINE on the same mount.

Each transaction runs in a new process on a new cluster, and changes as many MB as LITEFS_BENCH_MB says. `MB` is the
most memory that the process has had. `CPU s` is the processor time of the process and LiteFS, which depends less on
what else the machine does.
"""

from __future__ import annotations

import json
import os
import subprocess
from typing import Any

import psutil

from tests.benchmarks.sides import OURS, STOCK, running
from tests.support.connections import python
from tests.support.node import Node

SIZES = [int(size) for size in os.environ.get("LITEFS_BENCH_MB", "100,1000").split(",")]

PREPARE = r"""
import json, re, time
from django.db import IntegrityError, connection, models, transaction
from tests.support.project.models import Tag

def insert(megabytes):
    with connection.cursor() as cursor:
        rows = ([f"{n:01000}"] for n in range(megabytes * 1000))
        cursor.executemany("INSERT INTO cluster_tag (name) VALUES (%s)", rows)

def finish(began):
    seconds = time.monotonic() - began
    (kilobytes,) = re.findall(r"VmHWM:\s+(\d+)", open("/proc/self/status").read())
    print(json.dumps({"seconds": seconds, "cpu": time.process_time(), "mb": int(kilobytes) / 1000}))
"""

CREATE = "with connection.schema_editor() as editor: editor.create_model(Tag)\n"

IMPORT = """
began = time.monotonic()
with transaction.atomic():
    for _ in range(SIZE):
        insert(1)
finish(began)
"""

SAVEPOINTS = """
began = time.monotonic()
with transaction.atomic():
    for _ in range(SIZE):
        with transaction.atomic():
            insert(1)
finish(began)
"""

FAILED_PART = """
began = time.monotonic()
with transaction.atomic():
    insert(1)
    try:
        with transaction.atomic():
            insert(SIZE)
            raise IntegrityError
    except IntegrityError:
        insert(1)
finish(began)
"""

MIGRATION = """
began = time.monotonic()
old, new = Tag._meta.get_field("name"), models.TextField(null=True)
new.set_attributes_from_name("name")
new.model = Tag
with connection.schema_editor() as editor:
    editor.alter_field(Tag, old, new)
finish(began)
"""

# What the transaction does, and what has to run before, in a process of its own.
KINDS = {
    "import": (IMPORT, ""),
    "import, a savepoint per MB": (SAVEPOINTS, ""),
    "import, rolled back to a savepoint": (FAILED_PART, ""),
    "migration that copies the table": (MIGRATION, IMPORT),
}


def run() -> list[dict[str, Any]]:
    """Return the figures of each transaction, None if it is not replicated."""
    return [
        {"transaction": kind, "size": size, **{side: _measure(kind, size, side) for side in (STOCK, OURS)}}
        for size in SIZES
        for kind in KINDS
    ]


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    """Return the head and one line for each transaction and side."""
    lines = [["transaction", "changes MB", "side", "seconds", "CPU s", "CPU ratio", "MB"]]
    for row in figures:
        for side in (STOCK, OURS):
            found, stock = row[side], row[STOCK]
            cells = ["not replicated", "", "", ""]
            if found:
                ratio = f"{found['cpu'] / stock['cpu']:.2f}" if stock else ""
                cells = [f"{found['seconds']:.1f}", f"{found['cpu']:.1f}", ratio, f"{found['mb']:.0f}"]
            lines.append([row["transaction"], str(row["size"]), side, *cells])
    return lines


def _measure(kind: str, size: int, side: str) -> dict[str, float] | None:
    code, before = KINDS[kind]
    with running(1, bare=True) as cluster:
        node = cluster.primary
        _run(node, OURS, CREATE + before, size)  # creates the database in WAL mode
        process = psutil.Process(node.pid)
        position, used = node.position(), sum(process.cpu_times()[:2])
        result = _run(node, side, code, size)
        if not node.is_running or node.position() == position:
            return None
        figures: dict[str, float] = json.loads(result.stdout)
        return figures | {"cpu": figures["cpu"] + sum(process.cpu_times()[:2]) - used}


def _run(node: Node, side: str, code: str, size: int) -> subprocess.CompletedProcess[str]:
    options = python(node, f"{PREPARE}SIZE = {size}\n{code}")
    if side == STOCK:
        options["env"] = node.variables(ENGINE="django.db.backends.sqlite3", NAME=str(node.database()))
    return subprocess.run(**options, stdout=subprocess.PIPE, check=False)
