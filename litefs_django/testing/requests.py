"""Forwarding for Django's test clients, by the rules of forwarding/flow.py. The site needs no LiteFSMiddleware."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from io import BytesIO
from typing import Any
from unittest.mock import patch

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.handlers import base
from django.core.handlers.asgi import ASGIRequest
from django.core.handlers.wsgi import WSGIRequest
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.transaction import TransactionManagementError
from django.http import HttpRequest
from django.test.client import AsyncClientHandler, ClientHandler, FakePayload

from litefs_django import conf
from litefs_django.db import current_request
from litefs_django.db.backends.sqlite3.commit_hooks import run_once
from litefs_django.db.current_request import RequestState
from litefs_django.db.side_effects import SideEffects
from litefs_django.forwarding import cache_changes, function_calls, read_or_write, sent_mail
from litefs_django.forwarding.other_middleware import convert_forward_requests, is_forward_request, stop_outer_views
from litefs_django.testing.simulation import Simulation, is_in_transaction, is_replicated


class _Attempts:
    """The runs of one request: on the replica unless it is expected to write, and then on the primary."""

    def __init__(self, simulation: Simulation, request: HttpRequest) -> None:
        self._simulation = simulation
        self._request = request
        self._side_effects = SideEffects()
        patterns = tuple(getattr(settings, "LITEFS", {}).get("WRITES", ()))
        self.is_forwarded = read_or_write.is_write(request, patterns) or read_or_write.saves_session(request)
        self.stopped: RequestState | None = None

    @contextmanager
    def run(self) -> Iterator[None]:
        """After the block, `stopped` is set if the request has to run again."""
        self.stopped = None
        self._side_effects.begin_attempt()
        role = self._simulation.on_primary() if self.is_forwarded else nullcontext()
        defers = not self.is_forwarded and not _nodes_forward()
        state = RequestState(self._request, side_effects=self._side_effects, defers_side_effects=defers)
        with role, state.as_current():
            try:
                yield
            except BaseException as error:
                if not is_forward_request(error):
                    raise
        if state.is_stopped():
            self.stopped = state
            self.is_forwarded = True

    def finish(self, response: Any) -> Any:
        """Return the response. Its stream is also produced by the node that has run the view."""
        if self.is_forwarded and response.streaming:
            stream = self._astream if response.is_async else self._stream
            response.streaming_content = stream(response.streaming_content)
        return response

    def _stream(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        while True:
            with self._simulation.on_primary():
                chunk = next(chunks, None)
            if chunk is None:
                return
            yield chunk

    async def _astream(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        while True:
            with self._simulation.on_primary():
                chunk = await anext(chunks, None)
            if chunk is None:
                return
            yield chunk


def _nodes_forward() -> bool:
    """Return False if replicas redirect or replay requests. Then they cannot send anything to the primary."""
    return bool(getattr(settings, "LITEFS", {}).get("FORWARDING", "forward") == "forward")


def _count_hooks() -> dict[str, int]:
    return {connection.alias: len(connection.run_on_commit) for connection in connections.all(initialized_only=True)}


def _clean_up(stopped: RequestState, earlier_hooks: Mapping[str, int]) -> None:
    cache_changes.undo(stopped)
    # `other_middleware` marks each open transaction for rollback, also that of TestCase.
    for connection in connections.all(initialized_only=True):
        if not is_in_transaction(connection):
            connection.needs_rollback = False
        # TestCase's transaction holds the hooks back, and the next attempt registers them again.
        del connection.run_on_commit[earlier_hooks.get(connection.alias, 0) :]


def _running_hooks_once() -> AbstractContextManager[Any]:
    """Let Django's ENGINE treat commit hooks as this app's does."""
    on_commit = BaseDatabaseWrapper.on_commit

    def register(connection: Any, func: Callable[[], object], robust: bool = False) -> None:
        is_held_back = any(block._from_testcase for block in connection.atomic_blocks)
        if is_replicated(connection) and not conf.uses_litefs(connection.settings_dict) and not is_held_back:
            func = run_once(func)
        on_commit(connection, func, robust)

    return patch.object(BaseDatabaseWrapper, "on_commit", register)


def _forwarding_functions(simulation: Simulation) -> AbstractContextManager[Any]:
    run_function = function_calls.run

    def call_function(name: str, args: Any, kwargs: Mapping[str, Any]) -> Any:
        if current_request.get() is not None or not _nodes_forward():
            return run_function(name, args, kwargs)
        if any(map(is_in_transaction, connections.all(initialized_only=True))) and not simulation.status().is_primary:
            raise TransactionManagementError(f"{name} {function_calls.OUTSIDE_OF_TRANSACTION}")
        with simulation.on_primary():
            return run_function(name, args, kwargs)

    return patch.object(function_calls, "run", call_function)


def _prepare(handler: base.BaseHandler, prepared: set[base.BaseHandler]) -> None:
    """Load the middleware again: a client that was used before has done so without `convert_forward_requests`."""
    if handler not in prepared:
        handler.load_middleware(is_async=isinstance(handler, AsyncClientHandler))
        prepared.add(handler)


def forwarding(simulation: Simulation) -> ExitStack:
    """Forward the requests of all test clients, and the calls of @runs_on_primary, until the stack closes."""
    handle = ClientHandler.__call__
    ahandle = AsyncClientHandler.__call__
    prepared: set[base.BaseHandler] = set()

    def forward(handler: ClientHandler, environ: dict[str, Any]) -> Any:
        _prepare(handler, prepared)
        if current_request.get() is not None:  # an inner request is part of its view
            return handle(handler, environ)
        hooks = _count_hooks()
        body = environ["wsgi.input"].read()
        attempts = _Attempts(simulation, WSGIRequest(environ | {"wsgi.input": BytesIO(body)}))
        while True:
            with attempts.run():
                response = handle(handler, environ | {"wsgi.input": FakePayload(body)})
            if attempts.stopped is None:
                return attempts.finish(response)
            _clean_up(attempts.stopped, hooks)

    async def aforward(handler: AsyncClientHandler, scope: dict[str, Any]) -> Any:
        _prepare(handler, prepared)
        if current_request.get() is not None:
            return await ahandle(handler, scope)
        hooks = await sync_to_async(_count_hooks)()
        body = scope["_body_file"].read() if "_body_file" in scope else b""
        attempts = _Attempts(simulation, ASGIRequest(scope, BytesIO(body)))
        while True:
            with attempts.run():
                response = await ahandle(handler, scope | {"_body_file": FakePayload(body)})
            if attempts.stopped is None:
                return attempts.finish(response)
            await sync_to_async(_clean_up)(attempts.stopped, hooks)

    cache_changes.track()
    sent_mail.track()
    convert_forward_requests()
    stop_outer_views()
    stack = ExitStack()
    stack.enter_context(_running_hooks_once())
    stack.enter_context(patch.object(ClientHandler, "__call__", forward))
    stack.enter_context(patch.object(AsyncClientHandler, "__call__", aforward))
    stack.enter_context(_forwarding_functions(simulation))
    return stack
