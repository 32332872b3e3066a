"""The mount's directory is empty while LiteFS restarts. That does not show that a database is missing."""

from pathlib import Path

import pytest
from django.test import override_settings

from litefs_django.data.copying import database_size
from litefs_django.deploy.on_machine import copies
from litefs_django.deploy.this_site import here
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.system.errors import MountError
from tests.support.commands import fail
from tests.support.connections import DjangoConnections
from tests.support.node import DATABASE, Node
from tests.support.plain import make_file

TENANT = "tenant.sqlite3"


def test_only_a_running_litefs_lacks_a_file(node: Node) -> None:
    make_file(node.database(), "a")
    mount = LiteFSMount(node.database().parent)
    assert mount.has_file(DATABASE)
    assert not mount.has_file(TENANT)
    node.stop()
    with pytest.raises(MountError, match="not mounted"):
        mount.has_file(DATABASE)


def test_a_database_is_not_empty(node: Node, django_connection: DjangoConnections) -> None:
    make_file(node.database(), "a")
    connection = django_connection(node)
    node.stop()
    with pytest.raises(MountError, match="not mounted"):
        database_size(connection)


def test_a_tenant_is_not_unknown(node: Node) -> None:
    make_file(node.database(TENANT), "a")
    node.stop()
    assert "LiteFS is not mounted" in fail(node, "litefs_shrink", TENANT)


def test_a_download_does_not_omit_a_tenant(node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def stop_after_the_aliases(directory: Path, together_with: str) -> list[str]:
        node.stop()
        return []

    make_file(node.database(TENANT), "a")
    monkeypatch.setattr(here, "DOWNLOAD", tmp_path / "download")
    monkeypatch.setattr(copies, "export", stop_after_the_aliases)
    with override_settings(LITEFS=node.litefs), pytest.raises(MountError, match="not mounted"):
        copies.copy_all()
