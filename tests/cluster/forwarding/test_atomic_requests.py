"""With ATOMIC_REQUESTS, GET requests neither wait for the writer lock nor delay replication.

If such a request writes after all, it runs again.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest

from litefs_django._litefs.system.file_lock import FileLock, writer_lock_path
from tests.cluster.forwarding.site import SERVERS, Site
from tests.cluster.forwarding.test_errors import Meanwhile
from tests.cluster.nodes import DATABASE, StaticCluster
from tests.machine import wait_until

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module", params=SERVERS)
def site(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, litefs_binary: Path
) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp(request.param)
    with StaticCluster(3, directory, litefs_binary) as cluster:
        site = Site(cluster, request.param, directory)
        site.configure({"ATOMIC_REQUESTS": True, "SECOND_DATABASE": True})
        with site:
            yield site


def names(site: Site) -> list[str]:
    found: list[str] = site.primary.fetch("GET", "/authors/").json["names"]
    return found


def test_get_that_writes_on_replica(site: Site) -> None:
    for how in ("plain", "swallowed", "swallowed_wholly", "on_commit"):
        name = f"{how} {site.primary.server}"
        reply = site.replica.fetch("GET", f"/write/{how}/?name={name.replace(' ', '%20')}")
        assert (reply.status, reply.json["node"]) == (200, site.primary.name)
        assert names(site).count(name) == 1
    assert site.replica.fetch("GET", "/authors/").json["node"] == site.replica.name


def test_get_on_replica_does_not_delay_replication(site: Site, tmp_path: Path) -> None:
    """The view sees new commits, except inside its own atomic() blocks."""
    primary, replica, name = site.primary, site.replica, f"counts-{site.primary.server}"

    def add(when: str) -> None:
        for alias in ("default", "second"):
            assert primary.fetch("POST", f"/post/?using={alias}", {"name": f"{name} {when}"}).status == 200

    waiting = Meanwhile(partial(replica.fetch, "GET", f"/counts/?name={name}&until={tmp_path}/go"))
    wait_until(lambda: f"counted outside {name}" in replica.output(), "the view has read")
    add("outside")
    site.cluster.wait_equal(DATABASE, "second.sqlite3")
    (tmp_path / "go-outside").touch()
    wait_until(lambda: f"counted inside {name}" in replica.output(), "it has read in a transaction")
    add("inside")
    (tmp_path / "go-inside").touch()
    values = waiting.result().json
    assert values["node"] == replica.name
    before, after = values["outside"]
    assert after == [count + 1 for count in before]
    assert values["inside"] == [after, after]
    assert f"{name} outside" in values["lazily"]


def test_get_does_not_wait_for_writer_lock(site: Site) -> None:
    """Not even for that of a database whose transaction_mode is "IMMEDIATE", which the second one has."""
    primary = site.primary
    with ExitStack() as stack:
        for database in (DATABASE, "second.sqlite3"):
            lock = stack.enter_context(closing(FileLock(writer_lock_path(primary.litefs_node.run_path, database))))
            assert lock.acquire(10)
        for method in ("GET", "HEAD", "OPTIONS"):
            assert primary.fetch(method, "/authors/").status == 200
        assert primary.fetch("POST", "/search/?name=x", b"").status == 200
        assert primary.fetch("POST", "/post/", {"name": "never"}).status == 500
    assert "never" not in names(site)


def test_get_that_writes_after_another_commit(site: Site, tmp_path: Path) -> None:
    """Its snapshot is stale, so the request runs again as a write, even if a middleware writes after the view."""
    primary, go_on = site.primary, tmp_path / "go_on"
    first, second, third = (f"{name}-{primary.server}" for name in ("first", "second", "third"))
    before = len(primary.logged())
    waiting = Meanwhile(partial(primary.fetch, "GET", f"/begun/plain/?name={first}&after={third}&until={go_on}"))
    wait_until(lambda: f"ran {first}" in primary.output(), "the view has read")
    assert primary.fetch("POST", "/post/", {"name": second}).status == 200
    go_on.touch()
    reply = waiting.result()
    assert (reply.status, reply.json["node"]) == (200, primary.name)
    assert primary.output().count(f"ran {first}\n") == 2
    assert [names(site).count(name) for name in (first, second, third)] == [1, 1, 1]
    assert [line for line in primary.logged()[before:] if "wrote to the database in a GET request" not in line] == []


def test_get_that_writes_before_view(site: Site, tmp_path: Path) -> None:
    """The request cannot run again, so its transaction begins with the writer lock."""
    primary, go_on = site.primary, tmp_path / "go_on"
    before, name = f"before-{primary.server}", f"behind-{primary.server}"
    waiting = Meanwhile(partial(primary.fetch, "GET", f"/begun/plain/?before={before}&name={name}&until={go_on}"))
    wait_until(lambda: f"ran {name}" in primary.output(), "the view has read")
    with closing(FileLock(writer_lock_path(primary.litefs_node.run_path, DATABASE))) as writer_lock:
        is_free = writer_lock.acquire(0)
    go_on.touch()
    assert waiting.result().status == 200
    assert not is_free
    assert {before, name} <= set(names(site))


def test_concurrent_gets_that_write(site: Site) -> None:
    primary = site.primary
    some = [f"many-{primary.server}-{number}" for number in range(40)]
    with ThreadPoolExecutor(8) as threads:
        replies = list(threads.map(lambda name: primary.fetch("GET", f"/write/got_or_created/?name={name}"), some))
    assert {reply.status for reply in replies} == {200}
    assert [name for name in names(site) if name.startswith("many-")] == sorted(some)
