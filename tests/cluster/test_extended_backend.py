"""A backend that extends this one, with the commands."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.commands import fail, succeed
from tests.cluster.connections import run_python
from tests.cluster.nodes import StaticCluster

pytestmark = pytest.mark.cluster

CREATE = "createsuperuser", "--noinput", "--username=ada", "--email=ada@example.com"
SHOUT = """
from django.db import connection
with connection.cursor() as cursor:
    print(*cursor.execute("SELECT shout(username) FROM auth_user").fetchone())
"""


@pytest.mark.slow
def test_commands(static_cluster: StaticCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("LITEFS_TEST_ENGINE", "tests.cluster.extended_backend")
    primary, replica, _ = static_cluster.nodes
    succeed(primary, "litefs_migrate")
    succeed(replica, "litefs_migrate")
    assert "Run this command with the settings of the primary" in fail(replica, *CREATE)
    succeed(primary, *CREATE)
    static_cluster.wait_equal()
    succeed(replica, "litefs_export", "default", tmp_path / "copy")
    succeed(primary, "litefs_import", "default", tmp_path / "copy", "--noinput")
    static_cluster.wait_equal()
    assert run_python(replica, SHOUT) == "ADA\n"
