"""Consul's HTTP API for this node's LiteFS, on a Unix socket.

LiteFS is the primary from the response "true" until a renewal gets a 404, or no response for longer than the TTL.
An uncertain result is a 500, after which LiteFS asks again.
Source: LiteFS v0.5.14, consul/consul.go, and its client, hashicorp/consul/api v1.11.0, session.go and kv.go.

There are more requests, for this node's supervisor:
- GET /litefs_django/status
- PUT /litefs_django/members?add=NODE or ?remove=NODE asks the leader to change the member list. Repeat the request
  until the response has "done" or "error" (raft/change_result.py).
- PUT /litefs_django/accept_data_loss?node=NODE lets NODE become the primary although it lacks the newest data. The
  response is as for `members`.
- PUT /litefs_django/successor?node=NODE tells NODE for a few seconds that commits are blocked until it is the primary.
- PUT /litefs_django/left?until=NS releases the lease after LiteFS has ended. It has no effect after that time
  (CLOCK_BOOTTIME in ns), because then the supervisor may have started the next LiteFS.
"""

from __future__ import annotations

import asyncio
import json
import uuid
from base64 import b64encode
from collections.abc import Callable, Mapping
from dataclasses import replace

from litefs_django._litefs.election.candidacy import Candidacy, accept_data_loss
from litefs_django._litefs.election.http_server import Request, Response
from litefs_django._litefs.election.lease import LeaseService, Outcome
from litefs_django._litefs.raft import add_or_remove
from litefs_django._litefs.raft.lease_status import LeaseStatus
from litefs_django._litefs.raft.local_member import LocalMember
from litefs_django._litefs.raft.rules.state import HeldLease
from litefs_django._litefs.raft.rules.timing import ANSWER, RETRY
from litefs_django._litefs.system.json_records import field_values, to_json

# Attempts of LiteFS to find a primary that are answered at once. A change of primary needs several.
_FAST_ATTEMPTS = 10
# Seconds until `may_follow` is retried. Saving unreplicated transactions takes a few milliseconds.
_FIRST_PAUSE = 0.002
# The hello names a successor for this many seconds.
_SWITCHOVER = 5.0


class ConsulApi:
    """Answers the requests. `key` is the lease's key in Consul, `relays` the local addresses of the other nodes.

    `may_follow` returns True if LiteFS could replicate from this holder of the lease now.
    """

    def __init__(
        self,
        member: LocalMember,
        candidacy: Candidacy,
        lease: LeaseService,
        *,
        key: str,
        relays: Mapping[str, tuple[str, int]],
        may_follow: Callable[[str], bool] = lambda holder: True,
    ) -> None:
        self._member = member
        self._candidacy = candidacy
        self._lease = lease
        self._key = key
        self._relays = relays
        self._may_follow = may_follow
        self._next_attempt = 0.0
        self._end_of_switchover: asyncio.TimerHandle | None = None

    async def handle(self, request: Request) -> Response:
        match request.method, request.path:
            case "GET", "/litefs_django/status":
                return _as_json(self._status())
            case "PUT", "/litefs_django/members":
                result = add_or_remove.request(self._member, **request.query)
                return _as_json(result.as_json())
            case "PUT", "/litefs_django/accept_data_loss":
                result = await accept_data_loss(self._member, request.query["node"])
                return _as_json(result.as_json())
            case "PUT", "/litefs_django/successor":
                self._name_successor(request.query["node"])
                return _as_response(Outcome.DONE)
            case "PUT", "/litefs_django/left":
                until = int(request.query["until"]) / 1e9
                return _as_response(await self._lease.on_litefs_exit(until))
        answer = await self._answer(request.method, request.path, request.query, request.body)
        if answer is None:
            return Response(status=400, text=f"Unknown request: {request.method} {request.path}")
        return answer

    def _name_successor(self, node: str) -> None:
        self._member.tell(successor=node)
        if self._end_of_switchover is not None:
            self._end_of_switchover.cancel()
        loop = asyncio.get_running_loop()
        self._end_of_switchover = loop.call_later(_SWITCHOVER, lambda: self._member.tell(successor=""))

    async def _answer(self, method: str, path: str, query: Mapping[str, str], body: bytes) -> Response | None:
        """Return None for requests that LiteFS does not send."""
        try:
            text = body.decode()
        except UnicodeDecodeError:
            return None
        if path == f"/v1/kv/{self._key}":
            return await self._answer_lease(method, query, text)
        if path == f"/v1/kv/{self._key}/clusterid":
            return await self._answer_cluster_id(method, text)
        match method, *path.split("/", 4):
            case "PUT", "", "v1", "session", "create":
                return _as_json({"ID": str(uuid.uuid4())})
            case "PUT", "", "v1", "session", "renew", session:
                return await self._renew(session)
            case "PUT", "", "v1", "session", "destroy", session:  # follows the release of the key
                return _as_response(await self._lease.release(session))
        return None

    async def _answer_lease(self, method: str, query: Mapping[str, str], value: str) -> Response | None:
        if method == "GET":
            if not await self._lease.ensure_current():
                return _as_response(Outcome.UNKNOWN)
            return await self._read_lease()
        if method == "PUT" and "acquire" in query:
            return _as_response(await self._lease.acquire(query["acquire"], value))
        if method == "PUT" and "release" in query:
            return _as_response(await self._lease.release(query["release"]))
        return None

    async def _read_lease(self) -> Response:
        """Name the holder only once LiteFS can follow it: after each failed attempt, it needs its lock again."""
        loop = asyncio.get_running_loop()
        until = loop.time() + ANSWER
        pause = _FIRST_PAUSE
        while True:
            lease = self._member.state.lease
            if lease is None:
                return Response(status=404)
            if self._may_follow(lease.node):
                return _entry(self._key, self._as_seen_here(lease), lease.session)
            if loop.time() >= until:
                return Response(status=500, text=f"Cannot replicate from {lease.node}, which had the lease last.")
            await self._candidacy.wait_for_change(min(pause, until - loop.time()))
            pause *= 1.5

    async def _answer_cluster_id(self, method: str, value: str) -> Response | None:
        if method == "GET":
            await self._limit_attempts()
            cluster_id = self._lease.read_cluster_id()
            return _entry(f"{self._key}/clusterid", cluster_id) if cluster_id else Response(status=404)
        if method == "PUT" and value:
            is_written = await self._lease.write_cluster_id(value)
            # LiteFS only checks the response's status, so a refusal must be a 500, too.
            return _as_response(Outcome.DONE if is_written else Outcome.UNKNOWN)
        return None

    async def _renew(self, session: str) -> Response:
        outcome = await self._lease.renew(session)
        if outcome is Outcome.DONE:
            ttl = f"{self._member.times.ttl:g}s"
            return _as_json([{"ID": session, "Name": "litefs", "TTL": ttl, "Behavior": "delete"}])
        return Response(status=404) if outcome is Outcome.REFUSED else _as_response(outcome)

    async def _limit_attempts(self) -> None:
        """Limit later attempts to one per RETRY, because LiteFS logs them. An attempt first reads the cluster id."""
        # A new primary reads the id, too, and must not wait (store.go, monitorLeaseAsPrimary).
        if self._lease.local_lease is not None:
            return
        now = asyncio.get_running_loop().time()
        # After a quiet time, the first attempts are already due, and do not wait.
        earliest = now - _FAST_ATTEMPTS * RETRY
        self._next_attempt = max(self._next_attempt, earliest) + RETRY
        await asyncio.sleep(self._next_attempt - now)

    def _as_seen_here(self, lease: HeldLease) -> str:
        """Return the holder's value of the key, with this node's relay as its address."""
        if lease.node == self._member.name:
            return lease.value
        host, port = self._relays.get(lease.node, ("127.0.0.1", 0))
        return json.dumps({"hostname": lease.node, "advertise-url": f"http://{host}:{port}"})

    def _status(self) -> LeaseStatus:
        local_lease = self._lease.local_lease
        refusal = self._candidacy.refusal
        return replace(
            self._member.status(),
            local_lease=field_values(local_lease) if local_lease else None,
            refusal=refusal.reason if refusal else "",
            has_old_data=refusal is not None and refusal.has_old_data,
        )


def _as_json(content: object) -> Response:
    return Response(to_json(content))


def _entry(key: str, value: str, session: str = "") -> Response:
    encoded = b64encode(value.encode()).decode()
    return _as_json([{"Key": key, "Value": encoded, "Flags": 0, "Session": session}])


def _as_response(outcome: Outcome) -> Response:
    if outcome is Outcome.UNKNOWN:
        return Response(status=500, text="Unknown result: no majority of the nodes has answered.")
    return Response(text="true" if outcome is Outcome.DONE else "false")
