"""The settings that a server needs. On a site's own LiteFS, only forwarding needs SECRET."""

import pytest

from tests.support.fixtures import MakeCluster
from tests.support.variants import uvicorn_is_exhaustive, uvicorn_is_slow
from tests.support.visitor import Visitor


@uvicorn_is_slow
def test_missing_secret(make_cluster: MakeCluster, server: str) -> None:
    _, node = make_cluster(2, bare=True, server=server).nodes
    del node.litefs["SECRET"]
    node.start_server()
    node.wait_for(lambda: node.found('["SECRET"]: is missing'), "the server reports the setting")
    assert node.found("ImproperlyConfigured")


@uvicorn_is_slow
def test_missing_url_of_a_listed_node(make_cluster: MakeCluster, server: str) -> None:
    primary, node = make_cluster(2, server=server).nodes
    del primary.member["URL"]
    node.start_server()
    node.wait_for(lambda: node.found('["URL"]: is missing'), "the server reports the setting")
    assert node.found("ImproperlyConfigured")


@uvicorn_is_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize(("mode", "status"), [("redirect", 307), ("replay", 409)])
def test_other_modes_need_no_secret(make_cluster: MakeCluster, server: str, mode: str, status: int) -> None:
    site = make_cluster(2, bare=True, server=server, FORWARDING=mode, FORWARDING_TIMEOUT=0.2)
    for node in site.nodes:
        del node.litefs["SECRET"]
    site.start()
    assert Visitor().tag(site.replica).status == status
    site.primary.kill()
    site.wait_for(lambda: Visitor().tag(site.replica).status == 503, "the replica finds no primary")
    assert site.replica.fetch("POST", "/tag/", b"", [("Litefs-Django-Hop", "x")]).status == 403
