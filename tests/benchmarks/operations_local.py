"""The part of `operations` that needs no deployed machines."""

import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import median

from tests.benchmarks.operations_figures import Figures, Size, peak_megabytes, select_texts
from tests.benchmarks.sides import new_cluster
from tests.support.backups import wait_until_stored
from tests.support.local_cluster import Local
from tests.support.machine import litefs
from tests.support.node import Node
from tests.unit.deploy.checkout import Checkout

_TOKEN = "t" * 40
_REQUESTS = 20


def measure_commands(figures: Figures, size: Size) -> None:
    def run(node: Node, *arguments: str, name: str = "") -> None:
        command = [sys.executable, str(node.manage), *arguments]
        start = partial(node.popen, command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        figures.add_command(name or arguments[0], size, start)

    storages = {"default": {"BACKEND": "django.core.files.storage.FileSystemStorage"}}
    django = {"MORE_APPS": ["litefs_django.files"], "STORAGES": storages}
    with new_cluster(server="wsgi", shares_media=True, django=django, METRICS={"TOKEN": _TOKEN}) as cluster:
        directory = cluster.directory
        (directory / "backup").mkdir()
        for node in cluster.nodes:
            node.litefs["BACKUP"] = (directory / "backup").as_uri()
        cluster.start()
        primary = cluster.primary
        replica = cluster.replica
        source = directory / "source.sqlite3"
        primary.succeed("litefs_export", "default", str(source))
        _add_rows(source, size)
        size.write_uploads(directory / "uploads")

        run(primary, "litefs_import", "default", str(source), "--noinput")
        run(primary, "litefs_files", "import", str(directory / "uploads"), name="litefs_files import")
        cluster.wait_equal()
        wait_until_stored(primary)
        run(replica, "litefs_status")
        run(replica, "litefs_check")
        run(primary, "litefs_migrate")
        run(replica, "litefs_export", "default", str(directory / "exported.sqlite3"))
        run(replica, "litefs_files", "export", str(directory / "exported"), name="litefs_files export")
        run(replica, "litefs_files", "unused", name="litefs_files unused")
        run(replica, "litefs_backups")
        run(replica, "litefs_backups", "--verify", name="litefs_backups --verify")
        run(replica, "litefs_restore", "default", f"--output={directory / 'restored.sqlite3'}")
        for check in ("readiness", "liveness", "metrics"):
            figures.add(f"/litefs/{check}, ms", size, median(_milliseconds(replica, check) for _ in range(_REQUESTS)))
        delete = "from django.db import connection; connection.cursor().execute('DELETE FROM filler WHERE rowid % 2')"
        primary.succeed("shell", "--no-imports", "--command", delete)
        run(primary, "litefs_shrink", "--noinput")
        cluster.wait_equal()
        run(replica, "litefs_promote")


def measure_local_start(figures: Figures, size: Size) -> None:
    with tempfile.TemporaryDirectory() as directory:
        checkout = Checkout(Path(directory))
        checkout.add({"shop/settings.py": 'MEDIA_ROOT, MEDIA_URL = BASE_DIR / "media", "media/"'})
        checkout.manage("migrate")
        _add_rows(checkout.path / "db.sqlite3", size)
        size.write_uploads(checkout.path / "media")
        local = Local(checkout, litefs())
        began = time.monotonic()
        with local.serving() as launcher:
            figures.add("litefs_local, until it serves, s", size, time.monotonic() - began)
            figures.add("litefs_local, MB", size, peak_megabytes(launcher.pid))


def _add_rows(path: Path, size: Size) -> None:
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute(f"CREATE TABLE filler AS {select_texts(size.rows)}")


def _milliseconds(node: Node, check: str) -> float:
    began = time.monotonic()
    response = node.fetch("GET", f"/litefs/{check}", headers=[("Authorization", f"Bearer {_TOKEN}")])
    assert response.status == 200, response
    return 1000 * (time.monotonic() - began)
