"""gunicorn's threaded worker, with queues before the threads that run the site."""

import resource
import socket
import struct
import time
from collections.abc import Callable
from functools import cache, partial
from typing import Any

from asgiref.sync import iscoroutinefunction
from django.core.exceptions import ImproperlyConfigured
from gunicorn.workers import gthread

from litefs_django.server import listeners
from litefs_django.server.admission import Gate
from litefs_django.server.guard import DOWNLOAD_TIMEOUT, Guard, refuse_old_gunicorn
from litefs_django.server.reuse import ReusableSocket, Reuse, is_offered
from litefs_django.server.wsgi_scheduler import Scheduler

_HEARTBEAT_INTERVAL = 0.05  # seconds between two updates of gunicorn's heartbeat file


class Worker(gthread.ThreadWorker):
    """The worker class for WSGI. `--threads` is the number of requests that compute at once."""

    wsgi: Callable[..., Any]
    # `run` creates these. gunicorn calls __init__ before it forks, and their threads would not survive that.
    _gate: Gate
    _reuse: Reuse
    _next_heartbeat = 0.0
    _has_closed_listeners = False

    @classmethod
    def setup(cls) -> None:
        refuse_old_gunicorn()

    def load_wsgi(self) -> None:
        super().load_wsgi()
        if iscoroutinefunction(self.wsgi) or iscoroutinefunction(type(self.wsgi).__call__):
            raise ImproperlyConfigured("The application uses ASGI. Use the worker litefs_django.server.asgi.Worker.")
        if self.cfg.threads == 1:
            self.log.warning("With one thread, a slow view delays all other pages. Use --threads 16.")

    def run(self) -> None:
        guard = Guard(self, self.cfg.threads, self.cfg.worker_connections)
        # gunicorn would leave a long queue in the kernel, where health checks wait, too, and nothing can be refused.
        wanted = guard.max_waiting + 2 * self.cfg.worker_connections
        max_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.worker_connections = max(self.cfg.worker_connections, min(wanted, max_files // 2))
        self._gate = guard.gate
        self._reuse = Reuse()
        self.tpool = Scheduler(self.wsgi, guard, is_stopping=lambda: not self.alive)
        self.wsgi = self.tpool.application
        super().run()

    def set_accept_enabled(self, enabled: bool) -> None:
        """Close the listeners when the node stops. gunicorn would keep them until its last response has ended."""
        super().set_accept_enabled(enabled)
        if enabled or self.alive or self._has_closed_listeners or not listeners.is_last_listener(self):
            return
        self._has_closed_listeners = True
        listeners.stop_handshakes(self)
        time.sleep(listeners.LAST_HANDSHAKES)
        for listener in self.sockets:
            while self._accept_one(listener):
                pass
            listener.close()

    def is_accepting(self) -> bool:
        return bool(self.alive and self.nr_conns < self.worker_connections)

    def handle(self, connection: Any) -> Any:
        """Limit the time for sending to a visitor, and let gunicorn read and answer one request."""
        # The timeout is set once for each connection. A new one has no parser yet.
        if connection.parser is None:
            # This is a `struct timeval`: seconds and microseconds.
            timeout = struct.pack("ll", int(DOWNLOAD_TIMEOUT), 0)
            connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, timeout)
        return super().handle(connection)

    def notify(self) -> None:
        """Limit the updates of the heartbeat file. gunicorn would touch it several times for each request."""
        now = time.monotonic()
        if now >= self._next_heartbeat:
            self._next_heartbeat = now + _HEARTBEAT_INTERVAL
            super().notify()

    def accept(self, listener: socket.socket) -> None:
        """Accept many connections at once, with few system calls: each one gives up the GIL."""
        for _ in range(self.cfg.threads):
            has_accepted = self._accept_one(listener)
            # Without a crowd, leave the next connection to any worker that has time.
            if not has_accepted or not self._gate.is_crowded() or not self.is_accepting():
                return

    def _accept_one(self, listener: socket.socket) -> bool:
        """Return False if no connection is waiting."""
        try:
            accepted, client = listener.accept()
        except BlockingIOError, ConnectionAbortedError:
            return False
        connection = ReusableSocket(fileno=accepted.detach())
        self.nr_conns += 1
        self.enqueue_req(gthread.TConn(self.cfg, connection, client, _address_of(listener)))
        return True

    def handle_request(self, request: Any, connection: Any) -> Any:
        respond = partial(super().handle_request, request, connection)
        if is_offered(request.headers) and isinstance(connection.sock, ReusableSocket):  # TLS replaces the socket
            return self._reuse.answer(connection.sock, request.headers, respond)
        return respond()


@cache
def _address_of(listener: socket.socket) -> object:
    return listener.getsockname()
