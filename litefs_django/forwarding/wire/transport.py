"""The requests, responses and exceptions of http_client.py."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from django.http import StreamingHttpResponse
from django.http.response import HttpResponseBase

from litefs_django.cluster.peers.tunnel_socket import Tunnel
from litefs_django.forwarding.wire import holds, sendfile
from litefs_django.forwarding.wire.body import Body
from litefs_django.forwarding.wire.headers import Headers, response_headers
from litefs_django.forwarding.wire.signing import OUTCOME, REFUSAL
from litefs_django.system.mutual_tls import Identity


class NotSent(Exception):
    """The primary has not received the whole request, so the view cannot have started."""


class ConnectionLost(Exception):
    """The connection broke or timed out after the whole request was sent. The view may have started."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OutgoingRequest:
    """A request to another node.

    `timeout` is in seconds, for each write of the body and then for the response headers. Before the response headers,
    the request ends when `should_give_up` or `is_canceled` returns True.
    `extension` gets the seconds that are left of the timeout, and returns the seconds to add.
    A streamed body has no timeout. It ends once it is silent, and `should_end_stream` returns True in another thread.

    With `withholds_body`, the body is sent only after a sign of life: "100 Continue", or a True from `has_answered`,
    which gets the time.monotonic() of the head. Until then, the request ends with NotSent, at once if `is_gone`.
    """

    url: str
    method: str
    target: str
    headers: Headers = field(repr=False)
    body: Body = field(repr=False)
    timeout: float
    connect_timeout: float
    identity: Identity | None = None  # for https
    tunnel: Tunnel | None = None  # replaces the connection to `url`
    needs_new_connection: bool = False
    on_connected: Callable[[], None] = field(default=lambda: None, repr=False)
    should_give_up: Callable[[], bool] = field(default=lambda: False, repr=False)
    should_end_stream: Callable[[], bool] | None = field(default=None, repr=False)
    is_canceled: Callable[[], bool] = field(default=lambda: False, repr=False)
    extension: Callable[[float], float] | None = field(default=None, repr=False)
    withholds_body: bool = False
    has_answered: Callable[[float], bool] = field(default=lambda since: False, repr=False)
    is_gone: Callable[[], bool] = field(default=lambda: False, repr=False)


class PrimaryResponse(StreamingHttpResponse):
    """Streams the primary's response, with all headers, even repeated ones.

    `refusal`, `outcome` and `hold` are the values of our own headers, which the client does not get.
    """

    is_early = False  # it has come while the body was withheld, so it cannot be the view's

    def __init__(self, body: Iterator[bytes], status: int, reason: str, headers: list[tuple[str, str]]) -> None:
        by_name = {name.lower(): value for name, value in headers}
        self.refusal = by_name.get(REFUSAL.lower())
        self.outcome = by_name.get(OUTCOME.lower())
        self.hold = by_name.get(holds.HEADER.lower())
        self.received = response_headers(headers)
        if lengths := by_name.get(sendfile.LENGTH.lower()):
            self.received = sendfile.with_declared_length(self.received, lengths)
        self.body = body
        super().__init__(body, status=status, reason=reason, content_type="")
        del self.headers["Content-Type"]
        for name, value in self.received:
            self.headers[name] = value
        # The primary has logged any error.
        self._has_been_logged = True

    def items(self) -> list[tuple[str, str]]:
        """Return the headers to send, in the order and number in which they were received."""
        names = {name.lower() for name, _ in self.received}
        added_here = [(name, value) for name, value in super().items() if name.lower() not in names]
        return self.received + added_here


def close_resources(response: HttpResponseBase) -> None:
    """Close the response without the signal `request_finished`, which HttpResponse.close() sends."""
    for close in response._resource_closers:  # type: ignore[attr-defined]
        close()
