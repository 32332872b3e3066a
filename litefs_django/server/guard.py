"""The steps of a request that are the same under WSGI and ASGI."""

import select
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple

import gunicorn
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.http import HttpRequest

from litefs_django import metrics
from litefs_django.conf import site_conf
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.forwarding import error_pages
from litefs_django.forwarding.body_limit import BodyLimit
from litefs_django.forwarding.error_pages import Abort, ErrorPage
from litefs_django.forwarding.log import warn_rarely
from litefs_django.forwarding.url_search import import_urls
from litefs_django.forwarding.wire.upload import Upload, remove_abandoned
from litefs_django.monitoring.endpoints import is_endpoint
from litefs_django.server.admission import OVERLOAD_TIMEOUT, Gate
from litefs_django.server.request_head import Head, parse_start
from litefs_django.server.routes import PROBE, find_view
from litefs_django.server.ticket import Ticket
from litefs_django.server.watchdog import Watchdog
from litefs_django.system.extras import install_command

UPLOAD_TIMEOUT = 60.0  # seconds without a byte from the visitor
DOWNLOAD_TIMEOUT = 600.0  # seconds to send a block; a proxy's buffers hide the progress of a slow visitor
LINGER = 2.0  # seconds for the client to read a refusal while it still sends the body
_NOTICEABLE = 0.25  # seconds in the queue above which a request gets the header WAITED
_MAX_HOLD = 60.0  # seconds that a request may wait in all, if it is older than the process

_REASONS = {
    error_pages.OVERLOADED: "overloaded",
    error_pages.TOO_LARGE: "too_large",
    error_pages.TOO_SLOW: "too_slow",
    error_pages.DISK_FULL: "disk_full",
}


def refuse_old_gunicorn() -> None:
    """For a worker's `setup`, which gunicorn calls before it listens. It prints a RuntimeError without a traceback."""
    if gunicorn.version_info < (27,):
        raise RuntimeError(
            f"The workers of litefs_django need gunicorn 27 or later, not {gunicorn.__version__}. "
            f"Run: {install_command(['gunicorn'])}"
        )


class RefusalResponse(NamedTuple):
    status: int
    reason: str
    headers: list[tuple[str, str]]
    content: bytes


class Guard:
    """Protects one of gunicorn's workers. Methods raise Abort for a request that must not run."""

    def __init__(self, worker: Any, threads: int, transfers: int, *, is_asgi: bool = False) -> None:
        self._is_asgi = is_asgi
        self._worker = worker
        self._listeners = [listener.fileno() for listener in worker.sockets]
        # As many as gunicorn's own worker and its share of the kernel's queue hold.
        self.max_waiting: int = worker.cfg.worker_connections + worker.cfg.backlog // worker.cfg.workers
        self.gate = Gate(threads, self.max_waiting, transfers, self.has_pending_connections)
        self._refusals: dict[tuple[ErrorPage, str], RefusalResponse] = {}
        self._started = time.time()
        self._settings: LiteFSSettings | None = None
        with suppress(ImproperlyConfigured):  # the middleware reports it
            if site_conf.is_enabled_in_settings():
                self._settings = site_conf.get_settings()
        self._watchdog = Watchdog(self.gate, worker, self._settings)
        metrics.create_server_series(_REASONS.values())
        import_urls()
        remove_abandoned()
        # Render the 503 in advance. In an overload, loading the templates would take many seconds.
        for accept in ("application/json", ""):
            with suppress(Exception):  # the first refusal tries again, and reports the error
                self._refusals[error_pages.OVERLOADED, accept] = _render(error_pages.OVERLOADED, accept)
        connections.close_all()
        # Last, because their threads use the attributes above.
        self.gate.start()
        self._watchdog.start()

    def open(self, head: Head) -> Ticket:
        """Find the request's view, and count the request in the gate. The caller must close the ticket there."""
        is_probe = self._settings is not None and is_endpoint(head.path, self._settings)
        # The gate does not limit the number of probes, so they must not upload anything.
        if is_probe and head.has_body:
            raise Abort(error_pages.MALFORMED)
        if is_probe and self._watchdog.is_stuck and not head.path.startswith("/litefs/metrics"):
            raise Abort(error_pages.HANGING)
        view = PROBE if is_probe else find_view(head.method, head.path, self._is_asgi)
        ticket = Ticket(
            view,
            path=f"{head.method} {head.path}",
            waited_before=_parse_waited(head.waited),
            held_until=self._held_until(head),
            # Concurrent writes share a commit. Under ASGI, the event loop's own work hides that pages wait.
            may_run_alone=head.method == "GET" and not self._is_asgi,
        )
        has_room = self.gate.open(ticket)
        if not has_room:
            raise Abort(error_pages.OVERLOADED)
        return ticket

    def new_upload(self, method: str, path: str) -> Upload:
        """Return a store for the body of a request, with the same limit as the middleware applies."""
        if self._settings is None:
            return Upload(lambda size: None)
        return Upload(BodyLimit(self._settings, method, path).check)

    def refuse(self, page: ErrorPage, accept: str) -> RefusalResponse:
        """Count the refusal, and return its response. `accept` is the request's header."""
        self.count(page)
        variant = _variant(page, accept)
        if variant not in self._refusals:
            self._refusals[variant] = _render(*variant)
        return self._refusals[variant]

    def rendered(self, page: ErrorPage, accept: str) -> RefusalResponse | None:
        """Return the response of an earlier refusal. Rendering may run the site's code, and fail."""
        return self._refusals.get(_variant(page, accept))

    def count(self, page: ErrorPage) -> None:
        """Count a refusal in the metrics, the log and the watchdog."""
        if reason := _REASONS.get(page):
            metrics.increment(metrics.refused_requests, reason)
            with suppress(Exception):  # a log handler of the site, perhaps in the event loop
                warn_rarely("Refusing requests with the status %d (%s)", page.status, reason.replace("_", " "))
        if page is error_pages.OVERLOADED:
            self._watchdog.refused += 1

    def _held_until(self, head: Head) -> float:
        """Return the deadline of a request that is older than this process, or 0.

        The proxy's header is a Unix time, like `_started`. The gate needs the deadline as a time.monotonic().
        """
        start = parse_start(head.start)
        # The header is rounded down to whole seconds.
        if start is None or start + 1 >= self._started:
            return 0.0
        left = start + _MAX_HOLD - time.time()
        return time.monotonic() + left if left > OVERLOAD_TIMEOUT else 0.0

    def has_pending_connections(self) -> bool:
        """Return True if connections wait in the kernel, and this worker would accept them."""
        if not self._worker.is_accepting():
            return False
        poll = select.poll()
        for descriptor in self._listeners:
            poll.register(descriptor, select.POLLIN)
        return bool(poll.poll(0))


def _parse_waited(header: str) -> float:
    """Return the seconds in the header WAITED, but leave the request some time to wait here."""
    try:
        seconds = float(header or 0)
    except ValueError:
        return 0.0
    return max(0.0, min(seconds, OVERLOAD_TIMEOUT - 2 * _NOTICEABLE))


def is_event_stream(headers: Iterable[tuple[str, str]]) -> bool:
    return any(name.lower() == "content-type" and value.startswith("text/event-stream") for name, value in headers)


def record_wait(ticket: Ticket) -> str:
    """Record the time in the queue, and return it for the header WAITED. Return "" if it is short, or after a hold."""
    seconds = time.monotonic() - ticket.arrived
    if ticket.view is not PROBE:
        metrics.observe(metrics.queue_wait, seconds)
    return f"{seconds:.1f}" if seconds > _NOTICEABLE and not ticket.is_held else ""


def _as_request(accept: str) -> HttpRequest:
    request = HttpRequest()
    request.META["HTTP_ACCEPT"] = accept or "*/*"
    return request


@lru_cache(maxsize=64)
def _wants_json(accept: str) -> bool:
    try:
        return error_pages.prefers_json(_as_request(accept))
    except LookupError, ValueError:  # a parameter with an unknown encoding
        return False


def _variant(page: ErrorPage, accept: str) -> tuple[ErrorPage, str]:
    """Return the key of a rendered refusal: the page, and one of two values of the header Accept."""
    if page is not error_pages.HANGING and _wants_json(accept):
        return page, "application/json"
    return page, ""


def _render(page: ErrorPage, accept: str) -> RefusalResponse:
    response = page.response(_as_request(accept))
    headers = [(name, value) for name, value in response.items() if name != "Expires"]
    headers.append(("Content-Length", str(len(response.content))))
    return RefusalResponse(page.status, response.reason_phrase, headers, response.content)
