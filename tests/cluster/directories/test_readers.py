"""Replication continues while visitors use the shared directory."""

import pytest

from tests.support.cluster import Cluster
from tests.support.readers import Readers
from tests.support.variants import exhaustive
from tests.support.visitor import Visitor

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", ["file", exhaustive("thread")])
def test_pages_wait_for_another_read_inside_a_transaction(nodes: Cluster, kind: str) -> None:
    """LiteFS waits for these pages, so their files and threads must not wait for LiteFS."""
    primary, replica = nodes.primary, nodes.replica
    (replica.media / "photo").write_text("content")
    with Readers([replica], count=6, seconds=(0.3, 0.6), kinds=[kind]) as readers:
        for _ in range(2):
            assert Visitor().tag(primary).status == 200
            nodes.wait_for(lambda: replica.position() == primary.position(), "the replica has the row", timeout=15)
            readers.wait_for_pages()
    assert {page.status for page in readers.pages} == {200}
