"""Nodes with a MEDIA_ROOT and without SHARED_DIRECTORIES."""

import pytest

from tests.support.fixtures import MakeCluster

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive]


def test_the_files_of_all_nodes_are_shared(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(server="gunicorn")
    for node in cluster.nodes:
        node.django["MEDIA_ROOT"] = str(node.media)
        node.media.mkdir(parents=True)
        (node.media / node.name).write_text("own")
        (node.media / "same.txt").write_text("same")
        (node.media / "different.txt").write_text(node.name)
    cluster.start()
    names = sorted(node.name for node in cluster.nodes)
    (cluster.replica.media / "new").write_text("new")
    for node in cluster.nodes:
        assert len(list(node.media.iterdir())) == 8
        assert sorted(path.read_text() for path in node.media.glob("different*.txt")) == names
        assert [(node.media / name).read_text() for name in (*names, "same.txt")] == ["own", "own", "own", "same"]


def test_a_node_does_not_start_if_it_would_lose_uploads(make_cluster: MakeCluster) -> None:
    node = make_cluster().nodes[0]
    node.django |= {"MEDIA_ROOT": str(node.media), "STATIC_ROOT": str(node.media / "static")}
    refusal = node.run_command("litefs_run", "--", "true")
    assert refusal.returncode == 1
    assert "E062" in refusal.stdout
    assert "which contains STATIC_ROOT" in refusal.stdout
