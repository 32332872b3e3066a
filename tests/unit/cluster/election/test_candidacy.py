"""The choice of the most advanced node."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from litefs_django.cluster.election.candidacy import should_wait
from litefs_django.cluster.raft.links.hello import Hello
from litefs_django.cluster.raft.rules.member_list import NO_MEMBERS
from litefs_django.litefs.positions import Txids, is_behind


def hello(positions: Txids | None, grants: int = 1) -> Hello:
    return Hello(
        nodes=[],
        member_list=NO_MEMBERS,
        ttl=3.0,
        cluster_id="",
        term=0,
        has_vote_record=True,
        positions=positions,
        grants=grants,
    )


@pytest.mark.parametrize(
    ("mine", "peers", "waits"),
    [
        ({}, [], False),
        ({"a": 5}, [hello({"a": 5})], False),
        ({"a": 5}, [hello({"a": 6})], True),
        ({"a": 5}, [hello({"a": 4}), hello({"a": 6})], True),
        ({"a": 5, "b": 5}, [hello({"a": 6, "b": 4})], False),
        ({"a": 5, "b": 5}, [hello({"a": 6, "b": 4}), hello({"a": 6, "b": 6})], True),
        ({}, [hello({"a": 1})], True),
        ({"a": 5}, [hello({})], False),
        ({"a": 5}, [hello(None)], False),
        ({"a": 5}, [hello({"a": 4}, grants=0)], True),
    ],
)
def test_should_wait(mine: Txids, peers: list[Hello], waits: bool) -> None:
    assert should_wait(mine, peers, 1) is waits


positions = st.dictionaries(st.sampled_from("ab"), st.integers(0, 3))


@given(st.lists(positions, min_size=1, max_size=5))
def test_at_least_one_node_does_not_wait(nodes: list[Txids]) -> None:
    """If a node is behind in no database, only such nodes do not wait."""

    def waits(index: int) -> bool:
        others = [hello(node) for other, node in enumerate(nodes) if other != index]
        return should_wait(nodes[index], others, 1)

    candidates = [index for index in range(len(nodes)) if not waits(index)]
    assert candidates
    if any(not any(is_behind(node, other) for other in nodes) for node in nodes):
        assert all(not is_behind(nodes[index], other) for index in candidates for other in nodes)
