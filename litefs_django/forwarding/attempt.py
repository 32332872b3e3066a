"""One attempt to send a request to the primary: its signature, and whether it withholds its body (DESIGN.md).

All times are values of time.monotonic(), except those in a signature, which another node compares with its clock.
"""

import io
import time
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from litefs_django import node
from litefs_django.cluster.peers.applications import https_identity
from litefs_django.cluster.peers.tunnel_socket import find_tunnel
from litefs_django.conf.settings import LiteFSSettings, Node
from litefs_django.forwarding import receiving, routing
from litefs_django.forwarding.original_request import PADDING, Note, OriginalRequest
from litefs_django.forwarding.waiting import Wait
from litefs_django.forwarding.wire import envelope, signing
from litefs_django.forwarding.wire.body import Body
from litefs_django.forwarding.wire.headers import split_long
from litefs_django.forwarding.wire.http_client import IS_UWSGI
from litefs_django.forwarding.wire.slow_responses import Extension, OldPrimaryTimeout, OldStreamTimeout, has_answered
from litefs_django.forwarding.wire.transport import OutgoingRequest, PrimaryResponse
from litefs_django.ipc import overload

# Seconds after a node's last response in which pages go there directly. If it has died since, these pages fail.
JUST_ANSWERED = 0.05
# Bytes. A larger body takes several round trips anyway, and the tunnel could lose a response that comes before its end.
MAX_TUNNELED = 64 << 10


class _Answer(NamedTuple):
    """A response of a node's middleware, and the signature of its request."""

    received_at: float
    hop: signing.Hop


# The last response that this process has received from each node.
_answers: dict[str, _Answer] = {}
# Names of nodes that get changed headers or paths, for example from a proxy.
changed_on_way: set[str] = set()


class Attempt:
    """A request that is signed for one node. That node starts its view at most once, however often it arrives.

    `queue_time` is the seconds to add to the signature's lifetime.
    """

    def __init__(self, settings: LiteFSSettings, original: OriginalRequest, primary: Node, queue_time: float) -> None:
        assert primary.url is not None
        self.primary = primary
        self.url = primary.url
        self._settings = settings
        self._earlier = _answers.get(primary.name)
        has_just_answered = self._earlier is not None and time.monotonic() < self._earlier.received_at + JUST_ANSWERED
        is_direct = has_just_answered and not original.is_write
        self._withholds_body = not is_direct and not IS_UWSGI
        self._is_write = original.is_write
        self._cookie_separator = original.cookie_separator

        self._body = original.body()
        notes = original.notes
        if self._withholds_body and not self._body.length:
            notes |= Note.PADDED
            self._body = Body.read_from(io.BytesIO(PADDING), len(PADDING))
        self._parts = original.signed_parts(notes)
        now = time.time()
        self._hop = signing.Hop(
            source=settings.cluster.this_name,
            target=primary.name,
            scheme=original.scheme,
            client=original.client,
            digest=self._body.digest,
            issued=now,
            until=signing.expiry(now, self._body.length) + queue_time,
        )
        self._signer = signing.get_signer(settings.secrets)
        # The value of the header HOP.
        self.signature = self._signer.sign(self._hop, self._parts)

    @property
    def may_send_copy(self) -> bool:
        """True for a page to a node that has answered before. A proxy's "100 Continue" proves no running worker."""
        return not self._is_write and self._earlier is not None

    def is_refused_by(self, response: PrimaryResponse) -> bool:
        """Only a signature proves that the node has done nothing. A view or a proxy may send a refusal's status."""
        return response.refusal is not None and self._signer.is_refusal(response.refusal, self.signature)

    def note_answer(self) -> None:
        """Record that the node's middleware has responded. So it is alive, and has a record of this request."""
        last = _answers.get(self.primary.name)
        # The record of a slow request may be about to expire.
        hop = last.hop if last is not None and last.hop.issued > self._hop.issued else self._hop
        _answers[self.primary.name] = _Answer(time.monotonic(), hop)

    def as_outgoing(self, wait: Wait, connect_timeout: float, *, is_copy: bool = False) -> OutgoingRequest:
        """Return the request for the HTTP client. A *copy* follows a first one whose connection has broken."""
        settings = self._settings
        name = self.primary.name
        parts = self._as_copy() if is_copy else self._parts
        headers = [("Host", parts.host), *split_long(parts.headers, self._cookie_separator)]
        if self._body.length or parts.method not in routing.SAFE_METHODS:
            headers.append(("Content-Length", str(self._body.length)))
        headers.append((signing.HOP, self.signature))
        headers.extend(envelope.seal(self._signer, self.signature, parts, is_whole=name in changed_on_way))
        # After a failure, connect directly: the primary may be unable to reach its own URL.
        may_tunnel = self._body.length <= MAX_TUNNELED and name not in wait.unreachable and node.is_holder(name)
        identity = https_identity(settings)
        extension = Extension(self.url, identity, settings.forwarding_timeout, self._find_patience)
        return OutgoingRequest(
            url=self.url.rstrip("/"),
            method=parts.method,
            target=parts.target,
            headers=headers,
            body=self._body,
            identity=identity,
            tunnel=find_tunnel(settings.run_path, name) if may_tunnel else None,
            timeout=settings.forwarding_timeout,
            connect_timeout=connect_timeout,
            # A server that stops closes all of its unused connections.
            needs_new_connection=is_copy,
            # A slow view on the primary must not keep other requests from being sent.
            on_connected=partial(wait.begin_view, keeps_permit=self._is_write),
            # The former primary may be cut off, or its threads may all wait for this node.
            should_give_up=OldPrimaryTimeout(name, self.url, identity),
            should_end_stream=OldStreamTimeout(name, self.url, identity),
            extension=None if settings.is_forwarding_timeout_exact else extension,
            withholds_body=self._withholds_body,
            has_answered=partial(has_answered, self.url, identity),
            is_gone=partial(node.has_successor, name),
        )

    def _find_patience(self) -> float:
        """Return for how long the primary's server may be silent. Its supervisor decides that: it keeps the role."""
        return overload.read_longest_view(self._settings.run_path) if node.is_holder(self.primary.name) else 0.0

    def _as_copy(self) -> signing.SignedParts:
        """Name a record from before the first copy. A node without that one has lost its records, as in a reboot."""
        assert self._earlier is not None
        record = receiving.record_name(self._earlier.hop, self._settings)
        return replace(self._parts, variables={**self._parts.variables, receiving.EARLIER_RECORD: record})
