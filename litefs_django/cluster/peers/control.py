"""The supervisor's control socket: RUN_PATH/control, for its own user and root.

One request per connection, each message one line of JSON:

    -> {"version": 1, "request": "promote", "node": "web2", "catch_up": 30}
    <- {"progress": "waiting for web2 to catch up"}     any number of these
    <- {"done": "web2 is the primary now."}             or {"error": "..."}

A request with `"attachment": N` is followed by N bytes, which its handler gets in place of that number.

`status` returns a SupervisorStatus as JSON, `promote` and `stop` return a sentence, `stop` before the node has
stopped. Supervisors also ask each other, through the relays. They mark a `promote` as `forwarded`, so that
it is not forwarded again. Unless it is `automatic`, the new primary then gets `keep_role`.
"""

import errno
import json
import logging
import os
import socket
import struct
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from litefs_django.cluster.peers.peers import Peers
from litefs_django.system import host_names, unix_socket
from litefs_django.system.errors import LiteFSError, SupervisorError
from litefs_django.system.mutual_tls import CONTROL, peer_name
from litefs_django.system.threads import Loop

logger = logging.getLogger(__name__)

NAME = "control"
VERSION = 1
PROMOTE_TIMEOUT = 30.0  # seconds between two messages; longer than any step of a switchover
CATCH_UP_TIMEOUT = 30.0  # seconds that a switchover waits for a node that lags

_MAX_MESSAGE = 64 << 10  # bytes
_MAX_ATTACHMENT = 16 << 20
_CLIENT_TIMEOUT = 5.0  # seconds to send a request, and to receive the answer
_MAX_CLIENTS = 8
_CREDENTIALS = struct.Struct("3i")  # struct ucred: the ids of the process, the user and the group (unix(7))

ProgressCallback = Callable[[str], None]
Handler = Callable[[Mapping[str, Any], ProgressCallback], Any]


class ControlServer:
    """Answers requests, each in its own thread. `handlers` raise LiteFSError to refuse one."""

    def __init__(self, run_path: Path, handlers: Mapping[str, Handler]) -> None:
        self.path = run_path / NAME
        self._handlers = handlers
        self._free_slots = threading.BoundedSemaphore(_MAX_CLIENTS)
        self._listener = unix_socket.listen(self.path)
        self._loop = Loop("control", self._accept, 0.0).start()

    def listen_again(self) -> None:
        """Replace a socket that was removed. Raise OSError."""
        old = self._listener
        self._listener = unix_socket.listen(self.path)
        _shut_down(old)

    def close(self) -> None:
        """Remove the socket. Requests in progress are still answered."""
        self._loop.stop()
        self.path.unlink(missing_ok=True)
        _shut_down(self._listener)

    def _accept(self) -> None:
        try:
            client, _ = self._listener.accept()
        except OSError as error:
            if error.errno in (errno.EINVAL, errno.EBADF):  # it was shut down
                return
            raise
        client.settimeout(_CLIENT_TIMEOUT)
        if not self._free_slots.acquire(blocking=False):
            client.close()
            return
        try:
            threading.Thread(target=self._answer, args=(client,), daemon=True).start()
        except RuntimeError:
            self._free_slots.release()
            client.close()
            raise

    def _answer(self, client: socket.socket) -> None:
        try:
            # A request is carried out even if its client disconnects.
            with closing(client), suppress(OSError):
                answer = self._handle(client)
                client.settimeout(_CLIENT_TIMEOUT)
                client.sendall(_encode(answer))
        finally:
            self._free_slots.release()

    def _handle(self, client: socket.socket) -> dict[str, Any]:
        def report(text: str) -> None:
            with suppress(OSError):  # the client is slow, or has disconnected
                client.send(_encode({"progress": text}))

        try:
            request = _read_request(client)
            # `report` must never wait: commits may be blocked. With a timeout, Python waits even with MSG_DONTWAIT.
            client.setblocking(False)
            handler = self._handlers.get(str(request.get("request")))
            if request.get("version") != VERSION or handler is None:
                raise SupervisorError(
                    "Unknown request. Does this command have another version of litefs_django than litefs_run?"
                )
            return {"done": handler(request, report)}
        except LiteFSError as error:
            return {"error": str(error)}
        except Exception as error:
            logger.exception("cannot answer a request")
            return {"error": f"litefs_run failed with {error!r}. Its log has the details."}


def _shut_down(listener: socket.socket) -> None:
    with suppress(OSError):
        listener.shutdown(socket.SHUT_RDWR)  # ends a call of accept()
    listener.close()


def _peer_ids(connection: socket.socket) -> tuple[int, int]:
    """Return the process id and the user id of the other end."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    pid, user, _ = _CREDENTIALS.unpack(credentials)
    return pid, user


def _read_request(client: socket.socket) -> Mapping[str, Any]:
    # Read before refusing: a socket closed with unread data loses the answer.
    try:
        line, rest = _read_line(client)
    except OSError as error:
        raise SupervisorError(f"Cannot read the request: {error}.") from error
    _, user = _peer_ids(client)
    if user not in (0, os.geteuid()):
        raise SupervisorError(f"User {user} has no access to this litefs_run.")
    try:
        request = json.loads(line)
    except ValueError, RecursionError:
        request = None
    if not isinstance(request, dict):
        raise SupervisorError("A request must be a JSON object on one line.")
    if "attachment" in request:
        request["attachment"] = _read_attachment(client, request["attachment"], rest)
    return request


def _read_attachment(client: socket.socket, size: object, start: bytes) -> bytes:
    if not isinstance(size, int) or not len(start) <= size <= _MAX_ATTACHMENT:
        raise SupervisorError(f"A request's attachment must have its stated size, and at most {_MAX_ATTACHMENT} bytes.")
    client.settimeout(_CLIENT_TIMEOUT)
    try:
        with client.makefile("rb") as stream:
            attachment = start + stream.read(size - len(start))
    except OSError as error:
        raise SupervisorError(f"Cannot read the request: {error}.") from error
    if len(attachment) < size:
        raise SupervisorError("The request's attachment is incomplete.")
    return attachment


def _read_line(client: socket.socket) -> tuple[bytes, bytes]:
    """Return the first line, and what has been received after it."""
    # One deadline for the whole line: a client that sends byte by byte must not occupy a slot.
    deadline = time.monotonic() + _CLIENT_TIMEOUT
    line = b""
    while b"\n" not in line and len(line) < _MAX_MESSAGE:
        client.settimeout(max(0.001, deadline - time.monotonic()))
        received = client.recv(_MAX_MESSAGE - len(line))
        if not received:
            break
        line += received
    first, _, rest = line.partition(b"\n")
    return first, rest


def _encode(message: Mapping[str, Any]) -> bytes:
    return json.dumps(message).encode() + b"\n"


def supervisor_pid(run_path: Path) -> int | None:
    """Return the process id of this node's supervisor, even if it is suspended, or None if it is inaccessible."""
    try:
        with closing(unix_socket.connect(run_path / NAME, _CLIENT_TIMEOUT)) as server:
            pid, _ = _peer_ids(server)
    except OSError:
        return None
    return pid


def ask(
    run_path: Path, request: str, report: ProgressCallback = lambda text: None, *, timeout: float, **arguments: Any
) -> Any:
    """Send a request to the supervisor of the node with this RUN_PATH and return its result.

    `report` receives progress messages. Raise SupervisorError if the supervisor refuses, does not run, or sends nothing
    for `timeout` seconds.
    """
    path = run_path / NAME
    try:
        with closing(unix_socket.connect(path, timeout)) as server:
            return _send_request(server, {"request": request, **arguments}, report)
    except FileNotFoundError, ConnectionRefusedError:
        raise SupervisorError(
            f"litefs_run is not running on this node ({path} does not answer). Run this command on a node where it is, "
            "with that node's settings."
        ) from None
    except PermissionError:
        raise SupervisorError(f"No access to {path}. Run this command as root or as the user of litefs_run.") from None
    except (OSError, ValueError, KeyError) as error:
        raise SupervisorError(f"litefs_run did not answer on {path}: {error}.") from error


def ask_node(
    peers: Peers,
    name: str,
    request: str,
    report: ProgressCallback = lambda text: None,
    *,
    timeout: float,
    **arguments: Any,
) -> Any:
    """Send a request to another node's supervisor, through its relay. Otherwise like `ask`."""
    assert peers.identity is not None
    if name not in peers.urls:
        raise SupervisorError(f'Unknown node {name!r}. LITEFS["NODES"] must be the same on all nodes.')
    parts = urlsplit(peers.urls[name])
    try:
        with (
            closing(host_names.create_connection((parts.hostname or "", parts.port or 0), timeout)) as connection,
            peers.identity.client_context(CONTROL).wrap_socket(connection) as server,
        ):
            found = peer_name(server)
            if found != name:
                raise ConnectionError(f"connected to {found} instead")
            return _send_request(server, {"request": request, **arguments}, report)
    except (OSError, ValueError, KeyError) as error:
        raise SupervisorError(f"litefs_run of {name} did not answer at {parts.netloc}: {error}.") from error


def ask_primary(
    peers: Peers,
    primary: str,
    name: str,
    report: ProgressCallback,
    catch_up: float = CATCH_UP_TIMEOUT,
    *,
    is_automatic: bool = False,
) -> str:
    """Ask the primary's supervisor to make node `name` the primary. Return the result; raise SupervisorError."""
    report(f"asking {primary}, the primary")
    arguments = {"node": name, "catch_up": catch_up, "forwarded": True, "automatic": is_automatic}
    return str(ask_node(peers, primary, "promote", report, timeout=PROMOTE_TIMEOUT, **arguments))


def ask_to_accept_loss(peers: Peers, name: str, report: ProgressCallback) -> str:
    """Ask node `name` to become the primary with the data that it has. Return the result; raise SupervisorError."""
    return str(ask_node(peers, name, "accept_data_loss", report, timeout=PROMOTE_TIMEOUT, node=name))


def _send_request(server: socket.socket, request: Mapping[str, Any], report: ProgressCallback) -> Any:
    message = {"version": VERSION, **request}
    attachment = request.get("attachment", b"")
    if "attachment" in request:
        message["attachment"] = len(attachment)
    server.sendall(_encode(message) + attachment)
    with server.makefile("rb") as lines:
        for line in lines:
            answer = json.loads(line)
            if "done" in answer:
                return answer["done"]
            if "error" in answer:
                raise SupervisorError(answer["error"])
            report(answer["progress"])
    raise SupervisorError("litefs_run ended before it answered. Run litefs_status to see the current state.")
