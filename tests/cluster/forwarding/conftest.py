"""Sites on real clusters, under gunicorn (WSGI) and uvicorn (ASGI)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.forwarding.site import SERVERS, Site
from tests.cluster.nodes import StaticCluster

StartSite = Callable[..., Site]


@pytest.fixture(params=["gunicorn", pytest.param("uvicorn", marks=pytest.mark.slow)])
def server(request: pytest.FixtureRequest) -> str:
    """Return the name of each application server. `tox run` has uvicorn only in the tests that share a `site`."""
    name: str = request.param
    return name


@pytest.fixture(scope="module", params=SERVERS)
def site(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, litefs_binary: Path
) -> Iterator[Site]:
    """Start a site on three nodes with a fixed primary, which all tests of a module share."""
    directory = tmp_path_factory.mktemp(request.param)
    with (
        StaticCluster(3, directory, litefs_binary) as cluster,
        Site(cluster, request.param, directory, WRITES=["/told/", "/told/a*", "/answer/"], METRICS={}) as site,
    ):
        failed = request.session.testsfailed
        yield site
        # pytest shows this output if a test fails.
        print(site.logs() if request.session.testsfailed > failed else "")


@pytest.fixture
def start_site(tmp_path: Path, static_cluster: StaticCluster) -> Iterator[StartSite]:
    """Return a function that starts a site for one test, with changes to LITEFS and other settings."""
    with ExitStack() as stack:

        def start(server: str, settings: dict[str, Any] | None = None, **litefs: Any) -> Site:
            site = Site(static_cluster, server, tmp_path)
            site.configure(settings, **litefs)
            return stack.enter_context(site)

        yield start
