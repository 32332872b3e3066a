"""The later migrations, on a copy of the data that a restore would import."""

import json
import sqlite3
from contextlib import closing

import pytest

from tests.unit.deploy.isolation.test_rehearsal import REHEARSE, site  # noqa: F401
from tests.unit.deploy.oracle import Oracle

BEFORE = """
import pathlib
from litefs_django.deploy import layout
from litefs_django.deploy.this_site import here
here.RESTORED = pathlib.Path("../restored").resolve()
"""
COMMAND = BEFORE + REHEARSE.replace('rehearse(".", "site.test", "/")', "rehearse_restored()")


@pytest.mark.slow
@pytest.mark.parametrize("has_row", [True, False])
def test_a_migration_that_needs_a_row(site: Oracle, has_row: bool) -> None:  # noqa: F811
    site.add_migration("assert editor.connection.cursor().execute('SELECT 1 FROM item').fetchall(), 'needs a row'")
    restored = site.checkout.path.parent / "restored" / "db.sqlite3"
    restored.parent.mkdir()
    with closing(sqlite3.connect(restored, autocommit=True)) as database:
        database.execute("CREATE TABLE item AS SELECT 1 AS x WHERE ?", [has_row])
    before = restored.read_bytes()
    result = site.checkout.manage("shell", "--verbosity=0", f"--command={COMMAND}")
    assert list(json.loads(result.stdout)) == ([] if has_row else ["error"])
    assert ("AssertionError: needs a row" in result.stderr) != has_row
    assert restored.read_bytes() == before
