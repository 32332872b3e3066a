"""Without a primary, a node serves only READS, as anybody may see it, and saves nothing."""

from typing import Any

import pytest

from tests.support.fixtures import MakeCluster
from tests.support.pages import add_author, assert_not_saved, authors, ran_on
from tests.support.variants import exhaustive
from tests.support.visitor import Visitor

READS = ["/authors/", "/who/", "/answer/", "/cached/", "/mail/"]


@pytest.mark.parametrize(
    ("server", "options"),
    [
        ("gunicorn", {"election": "static"}),
        exhaustive("asgi", {"election": "raft"}),
        exhaustive("wsgi", {"bare": True}),
    ],
)
def test_an_outage(start_cluster: MakeCluster, server: str, options: dict[str, Any]) -> None:
    cluster = start_cluster(2, server=server, django={"PAGES": "all"}, FORWARDING_TIMEOUT=2, READS=READS, **options)
    primary, replica, member = cluster.primary, cluster.replica, Visitor()
    assert add_author(primary, "ada").status == 200
    assert member.get(primary, "/session/").status == 200
    cluster.wait_equal()
    primary.kill_server()
    primary.kill_remaining()
    if options.get("bare"):
        # Without a supervisor, the outage begins when LiteFS's lag reaches FORWARDING_TIMEOUT.
        replica.wait_for(lambda: replica.fetch("GET", "/authors/").get("Cache-Control"), "there is an outage")
    else:
        replica.wait_for(lambda: replica.node_file.seconds_without_primary() > 2, "there is an outage")
        assert [replica.fetch("GET", f"/litefs/{name}").status for name in ("serving", "readiness")] == [503, 200]

    page = replica.fetch("GET", "/authors/")
    assert page.json == {"node": replica.name, "names": ["ada"]}
    assert "no-store" in (page.get("Cache-Control") or "")
    assert "Cookie" not in replica.fetch("GET", "/who/", headers=[("Cookie", "token=1")]).json["headers"]
    with_cookies = replica.fetch("GET", "/answer/")
    assert (with_cookies.status, with_cookies.all("Set-Cookie")) == (200, [])
    assert replica.fetch("GET", "/cached/?key=outage").json == {"node": replica.name, "found": None}

    # This node may have missed a logout, or the end of a link.
    for reply in (
        member.get(replica, "/authors/"),
        replica.fetch("GET", "/who/", None, [("Authorization", "x")]),
        replica.fetch("GET", "/has/?name=ada"),
    ):
        assert (reply.status, reply.get("Retry-After")) == (503, "2")
        assert "<h1>Not available</h1>" in reply.text
    writing = replica.fetch("GET", "/mail/?to=bob&name=bob")
    assert (writing.status, writing.get("Retry-After")) == (503, None)
    assert "<h1>Read-only</h1>" in writing.text
    assert len(replica.found("mail to bob")) == 1
    assert_not_saved(add_author(replica, "never"))

    if options.get("election") == "static":
        cluster.start()
        replica.wait_for(lambda: replica.fetch("GET", "/litefs/serving").status == 200, "the outage has ended")
        assert ran_on(member.get(replica, "/session/")) == primary.name
        assert authors(replica) == ["ada"]
