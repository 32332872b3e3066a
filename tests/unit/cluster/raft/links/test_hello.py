"""The format of hellos, and the settings that nodes must agree on."""

import json
from dataclasses import asdict, replace
from typing import Any

import pytest

from litefs_django.cluster.raft.links.hello import Hello, disagreement
from litefs_django.cluster.raft.rules.member_list import NO_MEMBERS, MemberList

NODES = ["web1", "web2", "web3"]
MEMBERS = MemberList(names=("web1", "web2"), version=1)
OURS = Hello(nodes=NODES, member_list=MEMBERS, ttl=3.0, cluster_id="LFSC1", term=0, has_vote_record=True)


@pytest.mark.parametrize(
    ("theirs", "problem"),
    [
        ({}, ""),
        ({"cluster_id": ""}, ""),
        ({"term": 9, "has_vote_record": False}, ""),
        ({"nodes": ["web1"]}, ""),
        ({"nodes": ["web1"], "member_list": NO_MEMBERS}, ""),
        ({"ttl": 2.5}, 'LITEFS["LEASE_TTL"] is 2.5 s on web2, but 3 s on web1'),
        ({"fixed_primary": "web2"}, """LITEFS["PRIMARY"] is 'web2' on web2, but not set on web1"""),
        ({"cluster_id": "LFSC2"}, "web2 belongs to the LiteFS cluster LFSC2, but web1 to LFSC1"),
    ],
)
def test_disagreement(theirs: dict[str, Any], problem: str) -> None:
    found = disagreement("web1", OURS, "web2", replace(OURS, **theirs))
    assert problem in found
    assert bool(problem) == bool(found)


def test_nodes_must_be_equal_for_the_first_start() -> None:
    ours = replace(OURS, member_list=NO_MEMBERS)
    theirs = replace(ours, nodes=["web1", "web2"])
    assert disagreement("web1", ours, "web2", ours) == ""
    problem = 'LITEFS["NODES"] contains web3 on web1, but not on web2.'
    assert disagreement("web1", ours, "web2", theirs).startswith(problem)
    assert disagreement("web2", theirs, "web1", ours).startswith(problem)


def test_format_has_not_changed() -> None:
    """Nodes of other releases send and read these fields."""
    text = (
        '{"nodes": ["web1", "web2", "web3"], "member_list": {"names": ["web1", "web2"], "term": 0, "version": 1}, '
        '"ttl": 3.0, "cluster_id": "LFSC1", "term": 0, "has_vote_record": true, "positions": {"db": 7}, "grants": 2, '
        '"unawaited": [], "copies": {"db": "07/ab"}, "version": 4, "oldest_version": 4, "type": "hello"}'
    )
    hello = replace(OURS, positions={"db": 7}, grants=2, copies={"db": "07/ab"})
    assert json.loads(text).items() <= json.loads(json.dumps(asdict(hello))).items()
    assert Hello.read(json.loads(text)) == hello
