"""LiteFS stops before a request, during its view, or during its commit."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from tests.cluster.forwarding.conftest import StartSite
from tests.cluster.forwarding.site import Browser, Site
from tests.cluster.forwarding.test_errors import Meanwhile
from tests.cluster.supervisor import Supervisor
from tests.machine import wait_until

pytestmark = pytest.mark.cluster


@contextmanager
def restart_litefs(site: Site) -> Iterator[None]:
    """Restart stopped LiteFS processes at the end."""
    try:
        yield
    finally:
        site.cluster.start()
        site.wait_equal()


@pytest.mark.parametrize("how", ["plain", "atomic", "session", "hook"])
def test_litefs_stops_during_view(site: Site, tmp_path: Path, how: str) -> None:
    """The request waits until LiteFS is back, and runs again."""
    node, name, go_on = site.primary, f"{how}-{site.primary.server}", tmp_path / "go_on"
    browser = Browser()
    browser.get(node, "/session/")
    before = len(node.logged())
    with restart_litefs(site):
        waiting = Meanwhile(partial(browser.get, node, f"/begun/{how}/?name={name}&until={go_on}"))
        wait_until(lambda: f"ran {name}" in node.output(), "the view has read")
        node.litefs_node.kill()
        go_on.touch()
        wait_until(lambda: len(node.logged()) > before, "the view has failed", context=node.output)
        assert waiting.is_waiting
    assert waiting.result().status == 200
    (line,) = node.logged()[before:]
    assert line.startswith(f"LOG WARNING litefs_django.forwarding GET /begun/{how}/ cannot run on this node: ")
    assert node.output().count(f"ran {name}\n") == 2
    assert node.fetch("GET", "/authors/").json["names"].count(name) == 1


def test_get_on_node_without_litefs(site: Site) -> None:
    replica = site.replica
    with restart_litefs(site):
        replica.litefs_node.kill()
        reply = replica.fetch("GET", "/authors/")
        assert (reply.status, reply.json["node"]) == (200, site.primary.name)
        assert replica.fetch("GET", "/told/%0aLOG%20forged/?name=x&write=1").status == 200
    assert not any(line.startswith("LOG forged") for line in replica.logged())
    reply = replica.fetch("GET", "/authors/")
    assert (reply.status, reply.json["node"]) == (200, replica.name)


def test_unknown_commit_outcome(site: Site, tmp_path: Path) -> None:
    """LiteFS is killed after the COMMIT of a session, before the backend has verified it.

    The status is 500, not the 400 that Django's sessions would cause.
    """
    node, name, go_on = site.primary, f"unknown-{site.primary.server}", tmp_path / "go_on"
    browser = Browser()
    browser.get(node, "/session/")
    with restart_litefs(site):
        waiting = Meanwhile(partial(browser.get, node, f"/begun/unknown/?name={name}&until={go_on}"))
        wait_until(lambda: f"ran {name}" in node.output(), "the view has committed")
        node.litefs_node.kill()
        go_on.touch()
        reply = waiting.result()
    assert (reply.status, reply.get("Retry-After")) == (500, None)
    assert node.output().count(f"ran {name}\n") == 1
    assert "CommitOutcomeUnknown: The commit to database 'default' may or may not have succeeded" in node.output()
    ours = "LOG ERROR litefs_django.forwarding GET /begun/unknown/: The commit"
    assert any(line.startswith(ours) for line in node.logged())


@pytest.mark.slow
@pytest.mark.ci_variants("uvicorn")
def test_retries_are_rare(start_site: StartSite, server: str) -> None:
    """The supervisor reports that LiteFS is down, while LiteFS still reports that it is primary."""
    site = start_site(server, FORWARDING_TIMEOUT=2)
    node = site.primary
    with Supervisor(node.litefs_node) as supervisor:
        supervisor.say_down()
        wait_until(lambda: node.fetch("GET", "/authors/").status == 503, "its connections are refused")
        reply = node.fetch("GET", "/told/?name=vain&write=1")
        assert (reply.status, reply.get("Retry-After")) == (503, "2")
        assert 2 <= node.output().count("ran vain\n") <= 20
        assert sum("/told/ cannot run on this node" in line for line in node.logged()) == 1
