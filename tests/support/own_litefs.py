"""Nodes of a site that has its own litefs.yml, and lists no nodes in its settings."""

from __future__ import annotations

import json
import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.support.bare_node import BareNode
from tests.support.cluster import Cluster
from tests.support.machine import SECRET
from tests.support.node import Node

_PATHS = ("MOUNT_PATH", "DATA_PATH", "RUN_PATH")


class OwnNode(BareNode):
    """`yml` has the sections of litefs.yml other than its paths and its port."""

    yml: dict[str, Any]
    listed: dict[str, Any]  # LITEFS for litefs_run

    @property
    def http_port(self) -> int:
        return int(self.litefs["HTTP_PORT"])

    @property
    def is_witness(self) -> bool:
        return False

    def follows(self, primary: Node) -> bool:
        return super().follows(primary) if "hostname" in self.yml["lease"] else self.is_serving()

    def write_config(self, path: Path) -> None:
        paths = {"fuse": {"dir": str(self.mount)}, "data": {"dir": str(self.data)}}
        path.write_text(json.dumps(paths | {"http": {"addr": f"127.0.0.1:{self.http_port}"}} | self.yml))


def use_own_litefs(cluster: Cluster, keys: Mapping[str, Any] | None = None) -> list[OwnNode]:
    """Replace the nodes by ones with the lease of LiteFS's examples. `keys` replace PRIMARY_URL and SECRET.

    With Consul, each name is a random loopback address, so that it resolves. The static lease has no host name.
    """
    nodes = []
    network = f"127.{secrets.randbelow(200) + 20}.{secrets.randbelow(256)}"
    first = cluster.nodes[0]
    for number, old in enumerate(cluster.nodes, 1):
        node = OwnNode(old.litefs, old.directory)
        node.listed, node.django, node.server = old.litefs, old.django, old.server
        node.address, node.port = old.address, old.port
        if cluster.election == "consul":
            node.name = node.address = f"{network}.{number * 40 + secrets.randbelow(40)}"
            node.port = first.port
            consul = {"url": f"{cluster.consul.url}/mysite-abc/", "key": "litefs/mysite"}
            lease = {"type": "consul", "hostname": node.name, "consul": consul, "candidate": True}
            lease["advertise-url"] = f"http://127.0.0.1:{old.http_port}"
            url = f"http://{{name}}:{first.port}"
        else:
            lease = {
                "type": "static",
                "candidate": old is first,
                "advertise-url": f"http://127.0.0.1:{first.http_port}",
            }
            url = first.url
        node.yml = {"lease": lease}
        # Nodes on one machine need the first keys. Separate machines can keep their defaults.
        node.litefs = {key: old.litefs[key] for key in _PATHS} | {"NODE": node.name, "HTTP_PORT": old.http_port}
        node.litefs |= {"PRIMARY_URL": url, "SECRET": SECRET} if keys is None else keys
        nodes.append(node)
    cluster.nodes[:] = nodes
    return nodes
