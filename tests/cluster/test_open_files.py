"""`DatabaseFile.find_descriptor` on a real node: a process must not lose SQLite's locks."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.connections import run_python
from tests.cluster.nodes import StaticCluster

pytestmark = pytest.mark.cluster

WRITE_ELSEWHERE = """
import django; django.setup()
from django.db import connection
from tests.cluster.models import Author
Author.objects.create(name="from another process")
connection.close()
"""
EXPORT = f"""
import subprocess, sys
from django.core.management import call_command
from django.db import connection
from tests.cluster.connections import create_tables
from tests.cluster.models import Author
create_tables(connection)
call_command("litefs_export", "default", "FILE", verbosity=0)
subprocess.run([sys.executable, "-c", {WRITE_ELSEWHERE!r}], check=True)
Author.objects.create(name="after the export")
print(Author.objects.count())
"""


def test_an_export_in_a_process_that_goes_on(static_cluster: StaticCluster, tmp_path: Path) -> None:
    """The other process would remove the WAL when it closes its connection, and LiteFS would exit at the next write."""
    assert run_python(static_cluster.primary, EXPORT.replace("FILE", str(tmp_path / "copy"))) == "2\n"
