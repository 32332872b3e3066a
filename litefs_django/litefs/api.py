"""Client for LiteFS's HTTP API (LiteFS v0.5.14, http/server.go, store.go), which has no authentication."""

import json
import re
import ssl
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from http.client import HTTPConnection, HTTPException, HTTPMessage, HTTPResponse, HTTPSConnection
from typing import Any
from urllib.parse import urlencode, urlsplit

from litefs_django.litefs.positions import Position
from litefs_django.system import host_names
from litefs_django.system.errors import LiteFSApiError
from litefs_django.system.mutual_tls import ACCESS_DENIED, API, Identity, peer_name

MAX_BODY = 16 << 20  # /debug/vars has about 600 bytes per database

# X509_V_ERR_CERT_NOT_YET_VALID and X509_V_ERR_CERT_HAS_EXPIRED (openssl, x509_vfy.h).
_CLOCK_ERRORS = {9, 10}

# Errors after a relay has closed the connection.
_CLOSED = (ConnectionResetError, BrokenPipeError, ssl.SSLEOFError)

_METRIC = re.compile(rb"^(litefs_is_primary|litefs_lag_seconds) (\S+)$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """A node's answer to GET /info.

    `primary` is the node that a replica follows or tries to connect to. `cluster_id` is None until the cluster has had
    a primary. `path` is LiteFS's data directory. `node_id` changes at each start of LiteFS.
    """

    is_primary: bool
    candidate: bool
    primary: str | None
    cluster_id: str | None
    path: str
    node_id: str = ""


@dataclass(frozen=True, slots=True)
class RelayEndpoint:
    """The relay of node `name`, and the TLS identity of this node."""

    name: str
    identity: Identity


class LiteFSClient:
    """The API of one node. Thread-safe; ignores proxy settings.

    With a `peer`, `base_url` is the https URL of its relay, which passes on GET requests only. Each call raises
    LiteFSApiError if LiteFS answers with an error or not within `timeout` seconds. With `idle`, the client keeps its
    connections in there, and uses them again for GET /info and GET /debug/vars.
    """

    def __init__(
        self,
        base_url: str,
        timeout: float = 2.0,
        peer: RelayEndpoint | None = None,
        idle: deque[HTTPConnection] | None = None,
    ) -> None:
        self.base_url = base_url.rstrip("/")
        self.timeout = timeout
        self._peer = peer
        self._idle = idle

    def info(self) -> NodeInfo:
        headers, body = self._get_reusing("/info")
        with self._parsing("/info"):
            answer = json.loads(body)
            return NodeInfo(
                is_primary=_typed(answer["isPrimary"], bool),
                candidate=_typed(answer["candidate"], bool),
                primary=_typed(answer["primary"]["hostname"], str) or None,
                cluster_id=_typed(answer.get("clusterID", ""), str) or None,
                path=_typed(answer["path"], str),
                node_id=headers.get("Litefs-Id", ""),
            )

    def hand_off(self, node_id: str) -> None:
        """Ask this primary to hand its lease to a connected node. It becomes a replica then.

        Hold the commit locks: LiteFS loses a commit in flight, even if acknowledged, and exits. This returns when
        LiteFS has accepted the request, which can still fail within 5 s (store.go, processHandoff). After a
        LiteFSApiError with a status, nothing happens.
        """
        self._request("POST", f"/handoff?nodeID={node_id}")

    def lock_database(self, name: str, lock: int) -> None:
        """Take LiteFS's write lock, once no connection reads. `lock` is any id above 0. It expires after 30 s."""
        self._request("POST", f"/halt?{urlencode({'name': name, 'id': lock})}")

    def unlock_database(self, name: str, lock: int) -> None:
        self._request("DELETE", f"/halt?{urlencode({'name': name, 'id': lock})}")

    def apply_transaction(self, name: str, content: bytes) -> None:
        """Apply an LTX file while the database is locked. LiteFS refuses one that does not continue its position."""
        self._request("POST", f"/tx?{urlencode({'name': name})}", content)

    def positions(self) -> dict[str, Position]:
        """Return the position of each database by file name, without databases that have no transactions."""
        with self._reading_store() as store:
            return _positions(store)

    def candidate_positions(self) -> dict[str, Position] | None:
        """Return `positions`, or None if this node cannot become the primary (LITEFS_YML)."""
        with self._reading_store() as store:
            return _positions(store) if _typed(store["candidate"], bool) else None

    def open_transactions(self) -> dict[str, int]:
        """Return the next TXID of each database on which a process has SQLite's write lock."""
        with self._reading_store() as store:
            return {
                name: position.txid + 1
                for name, position in _positions(store).items()
                if store["dbs"][name]["locks"]["write"] == "exclusive"
            }

    @contextmanager
    def _reading_store(self) -> Iterator[Any]:
        """Yield the JSON of LiteFS's store. An error in the block means that it has an unknown form."""
        with self._parsing("/debug/vars"):
            _, body = self._get_reusing("/debug/vars")
            yield json.loads(body)["store"]

    def lag(self) -> float | None:
        """Return the seconds since this node was last in sync; 0.0 on the primary, None if it never was.

        The value compares the clocks of two machines, in whole milliseconds. LiteFS also reports 0 for a replica that
        has never been in sync (store.go, Lag). Only there does it stay 0, so this asks up to five times.
        """
        for pause in (0, 0.001, 0.002, 0.004, 0.008):
            time.sleep(pause)
            metrics = dict(_METRIC.findall(self.metrics()))
            with self._parsing("/metrics"):
                is_primary = float(metrics[b"litefs_is_primary"])
                lag = float(metrics[b"litefs_lag_seconds"])
            if is_primary:
                return 0.0
            if lag:
                return lag
        return None

    def waits_for_readers(self) -> bool:
        """Return True if LiteFS is waiting until no connection reads from a database.

        LiteFS does that before it applies a transaction, connects to a primary or becomes one. Only the list of its
        goroutines shows it.
        """
        return bool(self._find_lock_waits())

    def waits_to_apply(self) -> bool:
        """Return True if LiteFS waits for readers with a transaction from a primary."""
        return any(b"litefs.(*Store).processLTXStreamFrame" in stack for stack in self._find_lock_waits())

    def _find_lock_waits(self) -> list[bytes]:
        return self._find_goroutines(b"litefs.(*DB).AcquireWriteLock")

    def _find_goroutines(self, function: bytes) -> list[bytes]:
        _, goroutines = self._request("GET", "/debug/pprof/goroutine?debug=1")
        return [stack for stack in goroutines.split(b"\n\n") if function in stack]

    def metrics(self) -> bytes:
        """Return LiteFS's metrics in Prometheus' text format."""
        _, body = self._request("GET", "/metrics")
        return body

    def clock_offset(self) -> tuple[float, float]:
        """Return the minimum and maximum seconds by which the node's clock is ahead of this machine's.

        They differ by at least a second: the source is the response's Date header.
        """
        before = time.time()
        headers, _ = self._request("GET", "/info")
        after = time.time()
        with self._parsing("/info"):
            date = parsedate_to_datetime(headers["Date"]).timestamp()
        return date - after, date + 1 - before

    def _get_reusing(self, path: str) -> tuple[HTTPMessage, bytes]:
        """Send a GET request, on an idle connection if there is one."""
        was_open = bool(self._idle)
        try:
            return self._request("GET", path, idle=self._idle)
        except LiteFSApiError as error:
            if not was_open or not isinstance(error.__cause__, _CLOSED):
                raise
        # The node has restarted since the last request. Each attempt uses up one idle connection.
        return self._get_reusing(path)

    def _request(
        self, method: str, path: str, content: bytes | None = None, idle: deque[HTTPConnection] | None = None
    ) -> tuple[HTTPMessage, bytes]:
        url = self.base_url + path
        deadline = time.monotonic() + self.timeout
        try:
            with self._connected(idle) as connection:
                # A relay keeps the connection open until LiteFS closes it.
                headers = {"Connection": "close" if idle is None else "keep-alive"}
                connection.request(method, path, content, headers)
                with connection.getresponse() as response:
                    body = self._body(response, url, deadline)
        except (OSError, HTTPException) as error:
            raise LiteFSApiError(self._describe_failure(url, error)) from error
        if response.status != 200:
            text = body[:200].decode(errors="replace").strip()
            raise LiteFSApiError(
                f"{url} answered {response.status} {response.reason}. {text}".rstrip(), response.status
            )
        return response.headers, body

    def _describe_failure(self, url: str, error: OSError | HTTPException) -> str:
        if isinstance(error, ssl.SSLCertVerificationError):
            if error.verify_code in _CLOCK_ERRORS:
                return f"{url} has a certificate that is not valid now: check the clocks."
            return f"{url} has a certificate of another SECRET."
        if isinstance(error, TimeoutError):
            return f"{url} did not answer within {self.timeout:g} s."
        if getattr(error, "reason", None) == ACCESS_DENIED:
            problem = 'LITEFS["SECRET"] is different there. Set the same value on all nodes.'
            return f"{url} refused the connection: {problem}"
        if self._peer and isinstance(error, _CLOSED):
            reason = f'its LiteFS is down, or its LITEFS["NODES"] does not contain {self._peer.identity.name}'
        else:
            reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
        return f"{url} did not answer: {reason}."

    @contextmanager
    def _connected(self, idle: deque[HTTPConnection] | None) -> Iterator[HTTPConnection]:
        """Yield an open connection. Afterwards, put it into `idle` if it can be used again, or close it."""
        try:
            connection = idle.pop() if idle else self._connection()
        except IndexError:  # another thread has just taken the last one
            connection = self._connection()
        with ExitStack() as stack:
            stack.callback(connection.close)
            if connection.sock is None:
                self._connect(connection)
            connection.sock.settimeout(self.timeout)
            yield connection
            # The server may have closed the connection with its response.
            if idle is not None and connection.sock is not None:
                stack.pop_all()
                idle.append(connection)

    def _connection(self) -> HTTPConnection:
        parts = urlsplit(self.base_url)
        if self._peer is None:
            return HTTPConnection(parts.hostname or "", parts.port, timeout=self.timeout)
        context = self._peer.identity.client_context(API)
        return HTTPSConnection(parts.hostname or "", parts.port, timeout=self.timeout, context=context)

    def _connect(self, connection: HTTPConnection) -> None:
        if connection.port == 0:  # litefs_run chooses the port of this node's LiteFS
            raise LiteFSApiError("litefs_run is not running.")
        # http.client's own function would wait for DNS, also during a failover.
        connection._create_connection = host_names.create_connection  # type: ignore[attr-defined]
        connection.connect()
        if self._peer is not None:
            assert isinstance(connection.sock, ssl.SSLSocket)
            found = peer_name(connection.sock)
            if found != self._peer.name:
                raise ConnectionError(f"connected to {found} instead of {self._peer.name}")

    def _body(self, response: HTTPResponse, url: str, deadline: float) -> bytes:
        body = bytearray()
        while chunk := response.read1(1 << 16):
            body += chunk
            if len(body) > MAX_BODY:
                raise LiteFSApiError(f"{url} answered with more than {MAX_BODY} bytes.")
            if time.monotonic() > deadline:
                raise TimeoutError
        return bytes(body)

    @contextmanager
    def _parsing(self, path: str) -> Iterator[None]:
        try:
            yield
        except (KeyError, TypeError, AttributeError, ValueError) as error:
            raise LiteFSApiError(f"{self.base_url}{path} sent an answer that is not from LiteFS v0.5.14.") from error


def shows_other_secret(error: BaseException | None) -> bool:
    """Return True if this error of a connection means that the two nodes have no SECRET in common."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_code not in _CLOCK_ERRORS
    return getattr(error, "reason", None) == ACCESS_DENIED


def _positions(store: Any) -> dict[str, Position]:
    positions = {
        _typed(name, str): Position.parse(f"{database['txid']}/{database['checksum']}")
        for name, database in store["dbs"].items()
    }
    return {name: position for name, position in positions.items() if position.txid}


def _typed[T](value: object, kind: type[T]) -> T:
    if not isinstance(value, kind):
        raise TypeError(f"{value!r} is not {kind}")
    return value
