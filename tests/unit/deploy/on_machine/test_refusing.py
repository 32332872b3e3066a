"""The rehearsal refuses on its plain copy what the backend refuses on LiteFS."""

import pytest

from litefs_django.deploy.isolation.rules import Isolation
from tests.unit.deploy.checkout import FIRST, Checkout

CODE = """
    import sqlite3
    from django.core.management import call_command
    from django.db import NotSupportedError, connection
    name = connection.settings_dict["NAME"]
    sqlite3.connect(name).execute("PRAGMA journal_mode = WAL").connection.close()
    call_command("litefs_migrate", verbosity=0)
    raw = connection.connection
    for run, *arguments in [
        (connection.cursor().execute, "/* small */ vacuum"),
        (connection.cursor().execute, "PRAGMA incremental_vacuum"),
        (connection.cursor().execute, "PRAGMA page_size = 8192"),
        (connection.cursor().execute, "VACUUM INTO %s", [f"{name}.copy"]),
        (raw.execute, f"ATTACH '{settings.ONLINE_LITEFS['MOUNT_PATH']}/other' AS other"),
        (raw.executescript, "SELECT 1; VACUUM"),
        (raw.executescript, "CREATE TABLE IF NOT EXISTS a (x); PRAGMA journal_mode = WAL -- as before"),
        (connection.cursor().executemany, "INSERT INTO a VALUES (%s)", [[1]]),
        (connection.cursor().execute, "ATTACH ':memory:' AS memory"),
    ]:
        try:
            run(*arguments)
            print("ran")
        except (NotSupportedError, sqlite3.NotSupportedError):
            print("refused")
"""


@pytest.mark.slow
def test_statements(checkout: Checkout) -> None:
    checkout.deploy(*FIRST)
    # On LiteFS, the backend ignores this while it opens a connection.
    option = 'DATABASES["default"].setdefault("OPTIONS", {})["init_command"] = "PRAGMA page_size = 1024"'
    checkout.add({"litefs_settings.py": f"{option}\nLITEFS['MOUNT_PATH'] = {str(checkout.path / 'shop')!r}"})
    rehearsal = Isolation(checkout.machine).variables() | {"LITEFS_REHEARSAL": "1"}
    assert checkout.printed_on_machine(CODE, **rehearsal).split() == ["refused"] * 6 + ["ran"] * 3
    assert checkout.printed_on_machine(CODE).split() == ["ran"] * 9
