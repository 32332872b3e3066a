"""The response of a WSGI application, which ends without waiting for a slow visitor."""

import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor, wait
from contextlib import ExitStack
from functools import partial
from typing import Any
from wsgiref.util import FileWrapper

from django.db import connections

from litefs_django.forwarding.waiting import parking
from litefs_django.server.admission import Gate
from litefs_django.server.buffers import BLOCK, ResponseBuffer
from litefs_django.server.guard import is_event_stream
from litefs_django.server.reuse import ReusableSocket
from litefs_django.server.ticket import Ticket
from litefs_django.system.threads import run_in_thread

_PROMPT = 0.2  # seconds for the rest of a response, after which the visitor counts as slow


class Response:
    """Runs the site, and sends its response.

    Files and the first block, which fits into the socket, go out directly. A `_Sender` sends the rest.

    The application calls `send`. gunicorn then ends the response, and calls `close`. Both run in `thread`, or in the
    caller's thread if `thread` is None. watchdog.py finds the site's code in a stack by the names `_call`, `_produce`
    and `_close_result`.
    """

    def __init__(
        self,
        gate: Gate,
        ticket: Ticket,
        start_response: Callable[..., Callable[[bytes], None]],
        thread: Executor | None,
    ) -> None:
        self.cleanup = ExitStack()  # runs at the end of `close`
        self._gate = gate
        self._ticket = ticket
        self._start_response = start_response
        self._thread = thread
        self._connection: object = None  # `send` sets it
        self._result: Iterable[bytes] = ()  # the site's return value, until it is closed
        # `_start` sets these two. A generator may call it as late as in its first iteration.
        self._write: Callable[[bytes], None] = _write_too_early
        self._is_file = False
        self._sender: _Sender | None = None
        self._send_error: BaseException | None = None
        self._close_error: BaseException | None = None  # of closing `_result` early; `close` raises it

    def send(self, site: Callable[..., Any], environ: dict[str, Any]) -> None:
        """Call the site, and send its body with WSGI's write(). Yielding it would change threads for each part."""
        environ["wsgi.file_wrapper"] = _File
        self._connection = environ["gunicorn.socket"]
        self._in_thread(self._call_and_send, site, environ)

    def __iter__(self) -> Iterator[bytes]:
        """Raise the error of the body only now, so that gunicorn still logs and closes the response."""
        if self._send_error is not None:
            raise self._send_error
        return iter(())

    def close(self) -> None:
        with self.cleanup:
            self._in_thread(self._close_result)
        if self._close_error is not None:
            raise self._close_error

    def _in_thread(self, step: Callable[..., None], *args: object) -> None:
        if self._thread is None:
            step(*args)
        else:
            self._thread.submit(step, *args).result()

    def _call_and_send(self, site: Callable[..., Any], environ: dict[str, Any]) -> None:
        self._call(site, environ)
        try:
            self._send()
        except BaseException as error:
            self._send_error = error

    def _call(self, site: Callable[..., Any], environ: dict[str, Any]) -> None:
        self._ticket.run_in_this_thread()
        token = parking.set(partial(self._gate.parked, self._ticket))
        try:
            self._result = site(environ, self._start)
        finally:
            parking.reset(token)
        self._gate.respond(self._ticket)

    def _start(self, status: str, headers: list[tuple[str, str]], *exc_info: Any) -> Callable[[bytes], None]:
        self._write = self._start_response(status, headers, *exc_info)
        self._is_file = ("Accept-Ranges", "bytes") in headers
        if is_event_stream(headers):
            self._gate.pause(self._ticket)
        return self._write

    def _send(self) -> None:
        try:
            self._produce()
        finally:
            if self._sender is not None:
                self._finish(self._sender)

    def _produce(self) -> None:
        size = 0
        can_pause = self._gate.threads > 1  # a download must not keep the only slot
        for data in self._result:
            size += len(data)
            self._ticket.is_download = size >= BLOCK
            if not self._ticket.is_download:
                self._write_directly(data)
            elif can_pause and (self._is_file or isinstance(self._result, _File)):
                self._gate.pause(self._ticket)
                self._write(data)
            else:
                if self._sender is None:
                    self._sender = _Sender(self._write)
                self._sender.add(data, on_full=lambda: self._gate.pause(self._ticket))

    def _write_directly(self, data: bytes) -> None:
        if isinstance(self._connection, ReusableSocket):  # TLS replaces the socket
            self._connection.send_at_once(self._write, data)
        else:
            self._write(data)

    def _finish(self, sender: _Sender) -> None:
        """Wait until all is sent. For a slow visitor, first end the request in Django, and so its read transaction."""
        sender.end()
        finished, _ = wait([sender.sent], _PROMPT)
        if not finished:
            try:
                self._close_result()
                connections.close_all()
            except Exception as error:
                self._close_error = error
            self._gate.leave(self._ticket)
        sender.sent.result()

    def _close_result(self) -> None:
        result = self._result
        self._result = ()
        if hasattr(result, "close"):
            result.close()


def _write_too_early(data: bytes) -> None:
    raise RuntimeError("The application has returned a body without calling start_response().")


class _File(FileWrapper):
    def __init__(self, file: Any, block_size: int = 8192) -> None:
        # Only real files get large blocks. A read of a pipe would wait until the block is full.
        seekable = getattr(file, "seekable", None)
        if callable(seekable) and seekable():
            block_size = BLOCK
        super().__init__(file, block_size)


class _Sender:
    """A thread that passes data to `write` at the visitor's pace. `sent` is its result."""

    def __init__(self, write: Callable[[bytes], None]) -> None:
        self._write = write
        self._buffer = ResponseBuffer()
        self._has_ended = False  # the site adds no more data
        self._has_stopped = False  # the thread sends no more data
        self._changed = threading.Condition(threading.Lock())
        self.sent = run_in_thread(self._send)

    def add(self, data: bytes | memoryview, on_full: Callable[[], None]) -> None:
        """Add data to the buffer, and wait while that is full. Raise the error of `write`."""
        with self._changed:
            while not self._has_stopped:
                data = self._buffer.write(data)
                self._changed.notify()
                if not data:
                    return
                on_full()
                self._changed.wait()
        self.sent.result()

    def end(self) -> None:
        with self._changed:
            self._has_ended = True
            self._changed.notify()

    def _send(self) -> None:
        try:
            while data := self._take():
                self._write(data)
        finally:
            with self._changed:
                self._has_stopped = True
                self._buffer.close()
                self._changed.notify()

    def _take(self) -> bytes:
        with self._changed:
            self._changed.wait_for(lambda: self._buffer.size or self._has_ended)
            self._changed.notify()  # `add` continues only after this block, when there is room
            return self._buffer.read()
