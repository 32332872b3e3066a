"""Consul's HTTP API for this node's LiteFS, on a Unix socket.

LiteFS is the primary from the response "true" until a renewal gets a 404, or no response for longer than the TTL.
An uncertain result is a 500, after which LiteFS asks again.
Source: LiteFS v0.5.14, consul/consul.go, and its client, hashicorp/consul/api v1.11.0, session.go and kv.go.

There are more requests, for this node's supervisor:
- GET /litefs_django/status
- PUT /litefs_django/members?add=NODE or ?remove=NODE asks the leader to change the member list. Repeat the request
  until the response has "done" or "error" (cluster/raft/lease_status.py).
- PUT /litefs_django/accept_data_loss lets this node become the primary although it lacks the newest data. The
  response is as for `members`.
- PUT /litefs_django/successor?node=NODE tells NODE for a few seconds that commits are blocked until it is the primary.
- PUT /litefs_django/left?until=NS releases the lease after LiteFS has ended. It has no effect after that time
  (CLOCK_BOOTTIME in ns), because then the supervisor may have started the next LiteFS.
"""

import asyncio
import json
import uuid
from base64 import b64encode
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from litefs_django.cluster.election.http_server import Request, Response
from litefs_django.cluster.election.lease import LeaseOutcome, LeaseService
from litefs_django.cluster.raft.admin_changes import accept_data_loss, add_or_remove
from litefs_django.cluster.raft.lease_status import LeaseStatus
from litefs_django.cluster.raft.rules.state import HeldLease
from litefs_django.cluster.raft.rules.timing import ANSWER, RETRY
from litefs_django.system.json_records import field_values, to_json

# Attempts of LiteFS to find a primary that are answered at once. A change of primary needs several.
_FAST_ATTEMPTS = 10
# Seconds until `may_follow` is retried. Saving unreplicated transactions takes a few milliseconds.
_FIRST_PAUSE = 0.002
# The hello names a successor for this many seconds.
_SWITCHOVER = 5.0
# The session's id follows these paths.
_RENEW = "/v1/session/renew/"
_DESTROY = "/v1/session/destroy/"


@dataclass(eq=False)
class ConsulApi:
    """Answers the requests of LiteFS and of the supervisor. Used in the event loop."""

    lease: LeaseService
    key: str  # of the lease, in Consul
    relays: Mapping[str, tuple[str, int]]  # the local address of each other node
    may_follow: Callable[[str], bool]  # True if LiteFS could replicate from this node now

    def __post_init__(self) -> None:
        self.member = self.lease.member
        self._lease_path = f"/v1/kv/{self.key}"
        self._cluster_id_path = f"/v1/kv/{self.key}/clusterid"
        self._next_attempt = 0.0  # for `_limit_attempts`, by the event loop's clock
        self._end_of_switchover: asyncio.TimerHandle | None = None

    async def handle(self, request: Request) -> Response:
        match request.method, request.path:
            case "GET", "/litefs_django/status":
                return _as_json(self._status())
            case "PUT", "/litefs_django/members":
                result = add_or_remove(self.member, **request.query)
                return _as_json(result.as_json())
            case "PUT", "/litefs_django/accept_data_loss":
                result = accept_data_loss(self.member)
                return _as_json(result.as_json())
            case "PUT", "/litefs_django/successor":
                self._name_successor(request.query["node"])
                return _as_response(LeaseOutcome.DONE)
            case "PUT", "/litefs_django/left":
                until = int(request.query["until"]) / 1e9
                return _as_response(await self.lease.on_litefs_exit(until))
        answer = await self._answer_litefs(request)
        if answer is None:
            return Response(status=400, text=f"Unknown request: {request.method} {request.path}")
        return answer

    def _name_successor(self, node: str) -> None:
        self.member.tell(successor=node)
        if self._end_of_switchover is not None:
            self._end_of_switchover.cancel()
        loop = asyncio.get_running_loop()
        self._end_of_switchover = loop.call_later(_SWITCHOVER, lambda: self.member.tell(successor=""))

    async def _answer_litefs(self, request: Request) -> Response | None:
        """Answer a request to Consul. Return None for one that LiteFS does not send."""
        try:
            text = request.body.decode()
        except UnicodeDecodeError:
            return None
        match request.method, request.path:
            case "GET", self._lease_path:
                return await self._read_lease()
            case "PUT", self._lease_path if "acquire" in request.query:
                return _as_response(await self.lease.acquire(request.query["acquire"], text))
            case "PUT", self._lease_path if "release" in request.query:
                return _as_response(await self.lease.release(request.query["release"]))
            case "GET", self._cluster_id_path:
                return await self._read_cluster_id()
            case "PUT", self._cluster_id_path if text:
                is_written = await self.lease.write_cluster_id(text)
                # LiteFS only checks the response's status, so a refusal must be a 500, too.
                return _as_response(LeaseOutcome.DONE if is_written else LeaseOutcome.UNKNOWN)
            case "PUT", "/v1/session/create":
                return _as_json({"ID": str(uuid.uuid4())})
            case "PUT", path if path.startswith(_RENEW):
                return await self._renew(path.removeprefix(_RENEW))
            case "PUT", path if path.startswith(_DESTROY):  # follows the release of the key
                return _as_response(await self.lease.release(path.removeprefix(_DESTROY)))
        return None

    async def _read_lease(self) -> Response:
        """Name the holder only once LiteFS can follow it: after each failed attempt, it needs its lock again."""
        if not await self.lease.ensure_current():
            return _as_response(LeaseOutcome.UNKNOWN)
        loop = asyncio.get_running_loop()
        until = loop.time() + ANSWER
        pause = _FIRST_PAUSE
        while True:
            lease = self.member.state.lease
            if lease is None:
                return Response(status=404)
            if self.may_follow(lease.node):
                return _entry(self.key, self._as_seen_here(lease), lease.session)
            if loop.time() >= until:
                return Response(status=500, text=f"Cannot replicate from {lease.node}, which had the lease last.")
            await self.lease.candidacy.wait_for_change(min(pause, until - loop.time()))
            pause *= 1.5

    async def _read_cluster_id(self) -> Response:
        await self._limit_attempts()
        cluster_id = self.lease.read_cluster_id()
        return _entry(f"{self.key}/clusterid", cluster_id) if cluster_id else Response(status=404)

    async def _renew(self, session: str) -> Response:
        outcome = await self.lease.renew(session)
        if outcome is LeaseOutcome.DONE:
            ttl = f"{self.member.times.ttl:g}s"
            return _as_json([{"ID": session, "Name": "litefs", "TTL": ttl, "Behavior": "delete"}])
        return Response(status=404) if outcome is LeaseOutcome.REFUSED else _as_response(outcome)

    async def _limit_attempts(self) -> None:
        """Limit later attempts to one per RETRY, because LiteFS logs them. An attempt first reads the cluster id."""
        # A new primary reads the id, too, and must not wait (store.go, monitorLeaseAsPrimary).
        if self.lease.local_lease is not None:
            return
        now = asyncio.get_running_loop().time()
        # After a quiet time, the first attempts are already due, and do not wait.
        earliest = now - _FAST_ATTEMPTS * RETRY
        self._next_attempt = max(self._next_attempt, earliest) + RETRY
        await asyncio.sleep(self._next_attempt - now)

    def _as_seen_here(self, lease: HeldLease) -> str:
        """Return the holder's value of the key, with this node's relay as its address."""
        if lease.node == self.member.name:
            return lease.value
        # A new node may be missing from the local NODES setting. LiteFS then gets a port on which nothing listens.
        host, port = self.relays.get(lease.node, ("127.0.0.1", 0))
        return json.dumps({"hostname": lease.node, "advertise-url": f"http://{host}:{port}"})

    def _status(self) -> LeaseStatus:
        local_lease = self.lease.local_lease
        refusal = self.lease.candidacy.refusal
        return replace(
            self.member.status(),
            local_lease=field_values(local_lease) if local_lease else None,
            refusal=refusal.reason if refusal else "",
            has_old_data=refusal is not None and refusal.has_old_data,
        )


def _as_json(content: object) -> Response:
    return Response(to_json(content))


def _entry(key: str, value: str, session: str = "") -> Response:
    encoded = b64encode(value.encode()).decode()
    return _as_json([{"Key": key, "Value": encoded, "Flags": 0, "Session": session}])


def _as_response(outcome: LeaseOutcome) -> Response:
    if outcome is LeaseOutcome.UNKNOWN:
        return Response(status=500, text="Unknown result: no majority of the nodes has answered.")
    return Response(text="true" if outcome is LeaseOutcome.DONE else "false")
