"""`litefs_deploy shrink`: runs litefs_shrink during a hold."""

from __future__ import annotations

from litefs_django.deploy import layout
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.rollout.holding import await_servers, holding, wait_for_replication
from litefs_django.deploy.rollout.migrating import require_space

_COPIES = 4  # litefs_shrink's, and the reader's


def shrink(cluster: Cluster, console: Console, alias: str) -> None:
    """Shrink the database with this alias on the primary, while writes wait."""
    cluster.require_all("`litefs_deploy shrink`")
    primary = cluster.require_primary()
    servers = cluster.data_nodes
    sizes = primary.task(primary.facts.current, "sizes")
    if alias not in sizes:
        raise DeployError(
            f"`litefs_deploy shrink {alias}`: there is no such database. Choose from: {', '.join(sizes)}."
        )
    size, unused = sizes[alias]
    require_space(cluster, _COPIES * size, "Shrinking needs")
    console.confirm(
        f"Database {alias!r} has a size of {size / 1e6:,.1f} MB, and {unused / 1e6:,.1f} MB of it are unused. "
        f"While it shrinks, pages that only read are served, and writes wait. After {layout.MAX_WAIT} s, they get the "
        "status 503.\nContinue"
    )
    with console.step("Shrinking, while writes wait"):
        with holding(cluster, console, servers, [alias]):
            result = primary.manage("litefs_shrink", "--noinput", "--", alias)
            wait_for_replication(cluster, console)
        await_servers(cluster, console, servers)
    console.note(result)
