"""`--migrate` and `--on-primary` with Consul, where supervisors cannot ask each other."""

from __future__ import annotations

import shlex

from litefs_django._litefs.supervisor.watches.consul_lease import read_holder

from litefs_django._litefs.config.settings import ConsulConfig
from tests.support.applications import IDLE, python
from tests.support.endpoint import Endpoint
from tests.support.fixtures import MakeCluster


def test_migrations_and_commands_follow_the_role(make_cluster: MakeCluster) -> None:
    """A replica becomes the primary while it waits for migrations."""
    cluster = make_cluster(2, election="consul", STOP_TIMEOUT=10)
    first, second = cluster.nodes
    for node in cluster.nodes:  # as in Fly.io's FLY_CONSUL_URL
        node.litefs["CONSUL"] = {"URL": f"{cluster.consul.url}/mysite-abc/", "KEY": "litefs/mysite"}
    options = "--on-primary", shlex.join(python(IDLE))
    first.start(*options)
    first.wait_for_line("primary-1 | application runs")
    second.start("--migrate", *options)
    second.wait_for_line("waiting for the primary's migrations")
    api = Endpoint()
    api.name, api.port = second.name, second.http_port
    assert api.fetch("POST", "/promote").status == 200  # LiteFS changes the roles without the supervisors
    first.wait_for_line("primary-1 | got SIGTERM")
    second.wait_ready()
    assert second.found("migrate |   Applying auth.0001_initial... OK")
    second.wait_for_line("primary-1 | application runs")
    assert read_holder(ConsulConfig(url=f"{cluster.consul.url}/mysite-abc/", key="litefs/mysite")) == second.name
    assert first.stop() == second.stop() == 0
