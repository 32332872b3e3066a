"""Real migrations of a large table: litefs_migrate on three nodes, against Django's migrate on a plain file.

The table has as many MB as LITEFS_BENCH_MB says, in rows of 500 bytes that LZ4 halves. The migrations run one after
another on it. `seconds` is the time from pre_migrate to post_migrate, and `all nodes` until each node has the result.
`MB` is the most memory that the command has had, and `disk MB` the largest growth of the primary's data. `read MB` is
what the whole machine has read from its disks meanwhile. All data is new, so these are pages that have left the cache.
LITEFS_BENCH_LAST_RELEASE=1 adds a cluster with the last release. Each side must end with the same schema and
rows, and no primary may lose its role.
"""

import json
import os
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import psutil

from tests.benchmarks.sides import OURS, RELEASE, running
from tests.support.cluster import Cluster

SIZES = [int(size) for size in os.environ.get("LITEFS_BENCH_MB", "100,1000").split(",")]
PLAIN = "plain file"

FILL = (
    "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20000) INSERT INTO row (number, text) "
    "SELECT i, (SELECT hex(randomblob(120 + i - i)) AS h) || printf('%.240c', 'x') FROM n"
)  # 10 MB
STEPS = {
    "": 'CreateModel("Row", [("id", models.AutoField(primary_key=True)), ("number", models.IntegerField()), '
    '("text", models.TextField())], options={"db_table": "row"})',
    "a column with a default": 'AddField("Row", "stars", models.IntegerField(default=3))',
    "a changed field": 'AlterField("Row", "number", models.BigIntegerField(null=True))',
    "an index": 'AddIndex("Row", models.Index(fields=["number"], name="by_number"))',
    "an UPDATE of all rows": 'RunSQL("UPDATE row SET stars = 4")',
}
TARGETS = {"a column with a default": 6, "an UPDATE of all rows": 9}
SUMMARY = (
    "SELECT (SELECT group_concat(sql) FROM sqlite_master WHERE tbl_name = 'row'), sum(stars), sum(number) FROM row"
)

MIGRATE = r"""
import django, json, re, sys, time
django.setup()
from django.core.management import call_command
from django.db.models.signals import post_migrate, pre_migrate
began, ended = [], []
pre_migrate.connect(lambda **kwargs: began.append(time.monotonic()), weak=False)
post_migrate.connect(lambda **kwargs: ended.append(time.monotonic()), weak=False)
call_command(sys.argv[1], verbosity=0)
(kilobytes,) = re.findall(r"VmHWM:\s+(\d+)", open("/proc/self/status").read())
print(json.dumps({"seconds": ended[0] - began[-1], "ended": ended[0], "mb": int(kilobytes) / 1000}))
"""


def run() -> list[dict[str, Any]]:
    return [row for size in SIZES for row in _measure(size)]


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    lines = [["migration", "table MB", "side", "seconds", "times plain", "all nodes", "MB", "disk MB", "read MB"]]
    for row in figures:
        target = f" ({TARGETS[row['migration']]})" if row["side"] == OURS and row["migration"] in TARGETS else ""
        times = [f"{row['seconds']:.1f}", f"{row['ratio']:.1f}{target}", f"{row['replicated']:.1f}"]
        sizes = [f"{row[name]:.0f}" for name in ("mb", "disk", "read")]
        lines.append([row["migration"], str(row["size"]), row["side"], *times, *sizes])
    return lines


class _Side:
    """The primary of a `cluster`; with `is_plain`, a file beside it."""

    def __init__(self, cluster: Cluster, project: Path, *, is_plain: bool) -> None:
        self._cluster, self._node, self._is_plain = cluster, cluster.primary, is_plain
        self._directory = cluster.directory / "plain" if is_plain else self._node.data
        self._directory.mkdir(exist_ok=True)
        self.database = self._directory / "db.sqlite3" if is_plain else self._node.database()
        changes = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(self.database)} if is_plain else {}
        self._variables = self._node.variables(**changes) | {"DJANGO_SETTINGS_MODULE": "project"}
        self._variables["PYTHONPATH"] += f":{project}"

    def execute(self, statements: Sequence[str]) -> list[Any]:
        with closing(sqlite3.connect(self.database, timeout=600, isolation_level=None)) as connection:
            rows = [connection.execute(sql).fetchall() for sql in statements]
        self._wait()
        return rows

    def migrate(self) -> dict[str, float]:
        command = [sys.executable, "-P", "-c", MIGRATE, "migrate" if self._is_plain else "litefs_migrate"]
        before = most = self._disk()
        read = _bytes_read()
        with subprocess.Popen(command, env=self._variables, stdout=subprocess.PIPE) as process:
            while process.poll() is None:
                time.sleep(0.2)
                most = max(most, self._disk())
            figures: dict[str, float] = json.loads(process.communicate()[0])
        figures["read"] = (_bytes_read() - read) / 1e6
        self._wait()
        waited = time.monotonic() - figures.pop("ended")
        replicated = figures["seconds"] if self._is_plain else figures["seconds"] + waited
        return figures | {"replicated": replicated, "disk": (most - before) / 1e6}

    def _wait(self) -> None:
        nodes = self._cluster.nodes
        self._cluster.wait_for(lambda: len({node.position() for node in nodes}) == 1, "all nodes have it", timeout=900)
        assert self._node.status()["role"] == "primary"
        assert self._node.status()["restarts"] == 0

    def _disk(self) -> int:
        size = 0
        for path in self._directory.rglob("*"):
            with suppress(FileNotFoundError):
                size += path.stat().st_size
        return size


def _bytes_read() -> int:
    counters = psutil.disk_io_counters()
    return counters.read_bytes if counters else 0


def _measure(size: int) -> Iterator[dict[str, Any]]:
    with ExitStack() as stack:
        clusters = {OURS: stack.enter_context(running(tables=False))}
        if RELEASE:
            clusters[RELEASE] = stack.enter_context(running(release=RELEASE, tables=False))
        project = clusters[OURS].directory / "project"
        (project / "changes").mkdir(parents=True)
        (project / "changes/__init__.py").touch()
        (project / "project.py").write_text(
            "from tests.support.project.settings import *\nMIGRATION_MODULES = {'cluster': 'changes'}\n"
            "SILENCED_SYSTEM_CHECKS += ['litefs_django.E001']"
        )
        sides = {PLAIN: _Side(clusters[OURS], project, is_plain=True)}
        sides |= {name: _Side(cluster, project, is_plain=False) for name, cluster in clusters.items()}
        for number, (migration, operation) in enumerate(STEPS.items()):
            (project / f"changes/step{number}.py").write_text(
                "from django.db import migrations, models\nclass Migration(migrations.Migration):\n"
                f"    dependencies = {[('cluster', f'step{number - 1}')] if number else []}\n"
                f"    operations = [migrations.{operation}]\n"
            )
            found = {name: side.migrate() for name, side in sides.items()}
            for name, figures in found.items():
                if migration:
                    ratio = figures["seconds"] / found[PLAIN]["seconds"]
                    yield {"migration": migration, "size": size, "side": name, "ratio": ratio, **figures}
                else:
                    sides[name].execute([FILL] * (size // 10))
        assert len({str(side.execute([SUMMARY])) for side in sides.values()}) == 1
