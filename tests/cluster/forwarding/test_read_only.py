"""The server that answers READS during a migration, on the mount and on a copy."""

from pathlib import Path

import pytest

from litefs_django.cluster.peers.applications import MUST_WAIT
from tests.support.cluster import Cluster
from tests.support.commands import succeed
from tests.support.fixtures import Serve
from tests.support.pages import assert_not_saved, authors, cookie_ahead, ran_on
from tests.support.plain import select, write
from tests.support.variants import uvicorn_is_slow

URLS = "tests.support.project.reads_views"
MIDDLEWARE = [
    "litefs_django.deploy.on_machine.reader_middleware.ReadOnlyMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
]
WRITING = [
    *(f"/write/{how}/?name=new" for how in ("plain", "swallowed", "swallowed_wholly", "on_commit")),
    "/template/?name=new",
    "/session/",
]


@pytest.mark.slow
@uvicorn_is_slow
@pytest.mark.parametrize("source", ["mount", "copy"])
def test_reads_are_answered_and_other_requests_wait(
    cluster: Cluster, serve: Serve, server: str, source: str, tmp_path: Path
) -> None:
    node, path = cluster.primary, cluster.primary.database()
    write(node, "INSERT INTO cluster_author (name) VALUES ('old')")
    database = {"ATOMIC_REQUESTS": True, "OPTIONS": {"transaction_mode": "IMMEDIATE"}}
    if source == "copy":
        succeed(node, "litefs_export", "default", path := tmp_path / "copy")
        Path(f"{path}-pos").write_text(str(node.position()))
        write(node, "UPDATE cluster_author SET name = 'migrated'")
        database["LITEFS_COPY"] = str(path)
    serve(
        server,
        node,
        django={"MIDDLEWARE": MIDDLEWARE, "DATABASE": database, "ROOT_URLCONF": URLS},
        READ_YOUR_WRITES_TIMEOUT=0.1,
        READS=["/authors/", "/cached/", "/marked/", "/raw-write/", "/session/", "/template/", "/write/*"],
    )

    assert authors(node) == ["old"]
    assert ran_on(node.fetch("POST", "/search/?name=", b"")) == node.name
    assert [node.fetch("GET", "/cached/?key=read-only").json["found"] for _ in range(2)] == [None, None]
    raw_writes = ["/raw-write/"] if source == "copy" else []
    for reply in (
        node.fetch("POST", "/post/", {"name": "new"}),
        node.fetch("GET", "/authors/", None, [cookie_ahead()]),
        node.fetch("GET", "/marked/?name=new"),
        node.fetch("GET", "/litefs/liveness"),
        node.fetch("GET", "/outside-of-reads/"),
        # These views are stopped at their write, and start again on the next server.
        *(node.fetch("GET", page) for page in [*WRITING, *raw_writes]),
    ):
        assert_not_saved(reply)
        assert reply.get(MUST_WAIT)
    assert select(path, "SELECT name FROM cluster_author") == ["old"]
