"""Responses if the primary's server is unavailable or fails."""

from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from litefs_django.forwarding import error_pages
from tests.support.cluster import Cluster
from tests.support.fixtures import Serve
from tests.support.pages import add_author, assert_not_saved, authors, held
from tests.support.variants import uvicorn_is_slow

pytestmark = uvicorn_is_slow


@pytest.mark.slow
def test_wait_for_application_server(cluster: Cluster, serve: Serve, server: str) -> None:
    serve(server, cluster.replica, FORWARDING_TIMEOUT=60)
    with ThreadPoolExecutor() as threads:
        small = threads.submit(add_author, cluster.replica, "waited")
        large = threads.submit(cluster.replica.fetch, "POST", "/swallow/", bytes(5_000_000))
        assert not wait([small, large], timeout=0.5).done
        serve(server, cluster.primary)
    assert small.result().json == {"node": cluster.primary.name, "name": "waited"}
    assert large.result().json["length"] == 5_000_000


@pytest.mark.slow
def test_primary_does_not_respond(cluster: Cluster, serve: Serve, server: str) -> None:
    """The first request has begun. The server has only the head of the second one, which so can never begin."""
    serve(server, FORWARDING_TIMEOUT=1)
    primary, replica = cluster.primary, cluster.replica
    with held(replica, "POST", "/delayed/read/?token=private", on=primary) as begun, primary.paused("application"):
        reply = begun.result()
        assert_not_saved(add_author(replica, "never"))
    assert add_author(primary, "later").status == 200
    assert authors(primary) == ["later"]
    assert (reply.status, reply.get("Retry-After")) == (504, None)
    assert error_pages.UNKNOWN.message in reply.text
    message, *_ = [line for line in replica.logged() if "litefs_django" in line]
    assert message.startswith(f"LOG WARNING litefs_django.forwarding POST /delayed/read/ was sent to {primary.name!r}")
    assert "private" not in replica.output()


def test_primary_dies_during_request(cluster: Cluster, serve: Serve, server: str) -> None:
    """Only the server dies, perhaps because of this request. So the next server must not run it."""
    serve(server)
    with held(cluster.replica, "POST", "/delayed/read/", on=cluster.primary) as waiting:
        cluster.primary.kill_server()
        serve(server, cluster.primary)
        reply = waiting.result()
    assert (reply.status, reply.get("Retry-After")) == (504, None)
    assert len(cluster.primary.found("ran held")) == 1


def test_custom_template(cluster: Cluster, serve: Serve, server: str, tmp_path: Path) -> None:
    (tmp_path / "litefs_django").mkdir()
    (tmp_path / "litefs_django/503.html").write_text("<p>ours: {{ status }} {{ title }}</p>")
    serve(server, cluster.replica, django={"TEMPLATE_DIRS": [str(tmp_path)]}, FORWARDING_TIMEOUT=0.2)
    assert_not_saved(reply := add_author(cluster.replica, "never"))
    assert reply.text == "<p>ours: 503 Not saved</p>"
