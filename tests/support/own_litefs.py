"""Nodes of a site that has its own litefs.yml, and lists no nodes in its settings."""

import secrets
from collections.abc import Mapping
from typing import Any

from tests.support.bare_node import BareNode
from tests.support.cluster import Cluster
from tests.support.machine import SECRET

_PATHS = ("MOUNT_PATH", "DATA_PATH", "RUN_PATH")


def use_own_litefs(cluster: Cluster, keys: Mapping[str, Any] | None = None) -> list[BareNode]:
    """Replace the nodes by ones with the lease of LiteFS's examples. `keys` replace PRIMARY_URL and SECRET.

    With Consul, each name is a random loopback address, so that it resolves. The static lease has no host name.
    """
    nodes = []
    network = f"127.{secrets.randbelow(200) + 20}.{secrets.randbelow(256)}"
    first = cluster.nodes[0]
    for number, old in enumerate(cluster.nodes, 1):
        node = BareNode(old.litefs, old.directory)
        node.django, node.server = old.django, old.server
        node.address, node.port = old.address, old.port
        if cluster.election == "consul":
            node.name = node.address = f"{network}.{number * 40 + secrets.randbelow(40)}"
            node.port = first.port
            consul = {"url": f"{cluster.consul.url}/mysite-abc/", "key": "litefs/mysite"}
            lease = {"type": "consul", "hostname": node.name, "consul": consul, "candidate": True}
            lease["advertise-url"] = f"http://127.0.0.1:{old.member['HTTP_PORT']}"
            url = f"http://{{name}}:{first.port}"
        else:
            lease = {
                "type": "static",
                "candidate": old is first,
                "advertise-url": f"http://127.0.0.1:{first.member['HTTP_PORT']}",
            }
            url = first.url
        node.yml = {"lease": lease}
        # Nodes on one machine need the first keys. Separate machines can keep their defaults.
        node.litefs = {key: old.litefs[key] for key in _PATHS} | {
            "NODE": node.name,
            "HTTP_PORT": old.member["HTTP_PORT"],
        }
        node.litefs |= {"PRIMARY_URL": url, "SECRET": SECRET} if keys is None else keys
        nodes.append(node)
    cluster.nodes[:] = nodes
    return nodes
