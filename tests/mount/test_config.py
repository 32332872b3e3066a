from pathlib import Path

import psutil
from django.test import override_settings

from litefs_django.checks.configuration import check_mount_path
from tests.support.cluster import Cluster
from tests.support.node import Node
from tests.support.plain import write


def test_names_that_litefs_would_expand(tmp_path: Path) -> None:
    with Cluster(tmp_path / "$HOME-${PATH}-'\"ü", 2, bare=True) as cluster:
        write(cluster.primary, "CREATE TABLE t (value)")
        cluster.wait_equal()
        assert all((node.data / "dbs").is_dir() for node in cluster.nodes)


def test_the_api_listens_on_one_address(node: Node) -> None:
    """The node's port is free on the other addresses of this machine."""
    sockets = [each.laddr for each in psutil.Process(node.pid).net_connections() if each.status == psutil.CONN_LISTEN]
    assert sockets == [("127.0.0.1", node.litefs["HTTP_PORT"])]


def test_mount_path_with_and_without_litefs(node: Node) -> None:
    node.database().touch()
    with override_settings(LITEFS=node.litefs):
        assert check_mount_path(None) == []
        # A dead mount, which cannot be listed. litefs_run removes it.
        node.kill()
        assert check_mount_path(None) == []
        node.unmount()
        node.database().write_text("data")
        (message,) = check_mount_path(None)
        assert message.id == "litefs_django.E009"
