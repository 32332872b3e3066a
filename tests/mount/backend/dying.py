"""Work that test_kill_points.py interrupts. `serve` runs in a process with Django, and forks for each kill point."""

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from django.core.management import call_command
from django.db import connection, models, transaction

from litefs_django.conf import site_conf
from litefs_django.db.backends.sqlite3 import opening  # noqa: F401  # before the fork
from litefs_django.db.backends.sqlite3.writing import large_transactions
from tests.mount.backend.tracer import run_until
from tests.support.project.models import Tag

# Each transaction sets all marks to the same number, on two pages or on all.
SCHEMA = """
CREATE TABLE first (mark); INSERT INTO first VALUES (0);
CREATE TABLE second (mark); INSERT INTO second VALUES (0);
CREATE TABLE large (mark, filler);
WITH RECURSIVE s (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 30)
INSERT INTO large SELECT 0, zeroblob(3000) FROM s;
CREATE TABLE next (mark); INSERT INTO next VALUES (0);
"""


def _execute(*statements: str) -> None:
    with connection.cursor() as cursor:
        for sql in statements:
            cursor.execute(sql)


def _updates(mark: int) -> list[str]:
    return [f"UPDATE first SET mark = {mark}", f"UPDATE second SET mark = {mark}"]


def commit(mark: int) -> None:
    with transaction.atomic():
        _execute(*_updates(mark))


def open_commit_close(mark: int) -> None:
    connection.close()
    commit(mark)
    connection.close()


def checkpoint(mark: int) -> None:
    for mode in ("PASSIVE", "TRUNCATE"):
        commit(mark)
        _execute(f"PRAGMA wal_checkpoint({mode})")
        mark = -mark


def spill(mark: int) -> None:
    _execute("PRAGMA cache_size = 10", f"UPDATE large SET mark = {mark}")


def rollback(mark: int) -> None:
    with suppress(ZeroDivisionError), transaction.atomic():
        _execute(f"UPDATE first SET mark = {mark}")
        spill(mark)
        raise ZeroDivisionError


def migration(mark: int) -> None:
    field = models.IntegerField(default=1)  # SQLite has to copy the table
    field.set_attributes_from_name("weight")
    with connection.schema_editor() as editor:
        editor.execute("DROP TABLE IF EXISTS cluster_tag")
        editor.create_model(Tag)
        _execute(*_updates(mark))
        editor.add_field(Tag, field)


def dbshell(mark: int) -> None:
    call_command("dbshell", "--", f"BEGIN; {'; '.join(_updates(mark))}; COMMIT")


def read(mark: int) -> None:
    connection.close()
    with transaction.atomic():
        _execute("SELECT * FROM first", "SELECT sum(mark) FROM large")
    connection.close()


def serve(work: Callable[[int], None]) -> None:
    """For each number on stdin, run the work until that kill point. Print if it was killed."""
    large_transactions._LIMIT = 40
    mount = str(site_conf.get_settings().mount_path)
    for point in map(int, sys.stdin):
        is_killed = run_until(point, mount, connection.ensure_connection, partial(work, point + 1))
        sys.stdout.write(f"{is_killed}\n")
        sys.stdout.flush()
