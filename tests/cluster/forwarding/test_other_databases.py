"""Views in READS that also use a database that is not on LiteFS."""

from tests.support.cluster import Cluster
from tests.support.fixtures import Serve
from tests.support.pages import authors, ran_on
from tests.support.project.other_views import READS, WRITES
from tests.support.variants import uvicorn_is_slow


@uvicorn_is_slow
def test_only_a_commit_prevents_forwarding(cluster: Cluster, serve: Serve, server: str) -> None:
    serve(server, django={"OTHER_DATABASE": True, "ROOT_URLCONF": "tests.support.project.other_views"}, READS=["*"])
    primary, replica = cluster.primary, cluster.replica
    for node in (primary, replica):
        assert node.fetch("GET", "/create/").status == 200
    for path in ("/both/?name=both", *(f"/other/{how}/" for how in WRITES)):
        reply = replica.fetch("GET", path)
        assert (reply.status, reply.get("Retry-After")) == (500, None), path
        assert "Only partly saved" in reply.text, path
    assert authors(primary) == []
    assert primary.fetch("GET", "/both/?name=both").status == 200
    # A rollback, a read, and a middleware that would write there after the view.
    for path in ("/both/?name=atomic&atomic=1", "/both/?name=read&read=1", "/write/plain/?name=plain&kept=plain"):
        assert ran_on(replica.fetch("GET", path)) == primary.name, path
    for how in READS:
        reply = replica.fetch("GET", f"/other/{how}/")
        # The only wrapper is that of litefs_django.
        assert (ran_on(reply), reply.json["wrappers"]) == (primary.name, 1), how
