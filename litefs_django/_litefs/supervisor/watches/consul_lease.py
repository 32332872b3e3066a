"""The deadline of a lease in Consul, for the fence.

LiteFS renews its session in Consul every TTL/2, but waits for the answer without a timeout (LiteFS v0.5.14, consul.go,
Renew). If the network drops its packets, it remains the primary after Consul has given the lease to another node.
"""

from __future__ import annotations

import json
import logging
import os
from base64 import b64decode
from http.client import HTTPException
from urllib.error import HTTPError
from urllib.parse import quote, unquote, urlsplit
from urllib.request import Request, urlopen

from litefs_django._litefs.config.settings import ConsulConfig
from litefs_django._litefs.raft.rules.timing import LeaseTimes
from litefs_django._litefs.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django._litefs.supervisor.watch import Watch
from litefs_django._litefs.system.node_file import NodeFileWriter, boottime_ns

logger = logging.getLogger(__name__)


class ConsulLease(Watch):
    """Reads the lease while `node` is the primary, and writes its deadline into the node file.

    There is no deadline before Consul has answered once: then LiteFS is not fenced.
    """

    name = "consul"

    def __init__(self, config: ConsulConfig, node: str, node_file: NodeFileWriter, litefs: LiteFSProcess) -> None:
        self._node = node
        self._times = LeaseTimes(config.ttl)
        self.interval = self._times.margin
        self._node_file = node_file
        self._litefs = litefs
        url = urlsplit(config.url)
        address = url.netloc.rpartition("@")[2]
        token = unquote(url.password or "") or os.environ.get("CONSUL_HTTP_TOKEN", "")  # as LiteFS
        self._request = Request(
            f"{url.scheme}://{address}/v1/kv/{quote(config.key)}", headers={"X-Consul-Token": token} if token else {}
        )
        self._logged = ""

    def check(self) -> None:
        report = self._litefs.mount_report
        if not report.is_primary:
            if report.is_up:
                self._node_file.set_deadline(0)
            return
        asked = boottime_ns() / 1e9
        try:
            if self._holds_lease():
                self._node_file.set_deadline(asked + self._valid_for)
            self._logged = ""
        except (OSError, HTTPException, ValueError, LookupError, TypeError) as error:
            if str(error) != self._logged:
                self._logged = str(error)
                logger.warning("cannot read the lease in Consul: %s", error)

    @property
    def _valid_for(self) -> float:
        """Seconds from a request that confirmed this node's lease until LiteFS must have stepped down.

        LiteFS has renewed its session up to TTL/2 before, and Consul keeps a session for 2 TTL (Consul 1.8.7,
        session_ttl.go), so no other node gets the lease for another 1.5 TTL. If Consul refuses connections, LiteFS
        steps down by itself up to TTL + 1 s after its last renewal. The fence acts one margin before the deadline, and
        must not be earlier.
        """
        return self._times.ttl + 3 * self._times.margin

    def _holds_lease(self) -> bool:
        try:
            with urlopen(self._request, timeout=self._times.ttl / 4) as response:
                (entry,) = json.load(response)
        except HTTPError as error:
            if error.code == 404:  # no node holds it
                return False
            raise
        return "Session" in entry and json.loads(b64decode(entry["Value"] or ""))["hostname"] == self._node
