"""Blocking operations of flow.py, which flow_runner.py executes for WSGI or ASGI.

A generator of type Steps yields a Step. The middleware sends back its result, or throws its exception.
"""

from collections.abc import Callable, Generator
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

from django.http import HttpRequest

from litefs_django.forwarding.original_request import OriginalRequest
from litefs_django.forwarding.wire.transport import OutgoingRequest


@dataclass(frozen=True, slots=True)
class RunView:
    """Run the other middleware and the view. The result is their response."""

    request: HttpRequest


@dataclass(frozen=True, slots=True)
class _Call:
    function: Callable[[], Any]


class RunSync(_Call):
    """Call `function` where Django runs synchronous code."""


class ReadMount(_Call):
    """Call `function`, which reads the LiteFS mount. LiteFS may be slow or hang."""


class RunInThread(_Call):
    """Call `function`, which may block, in a new thread: all threads of the pool may be waiting for LiteFS."""


@dataclass(frozen=True, slots=True)
class ReadBody:
    """Call `original.body`, which may wait for the client, or read a large file."""

    original: OriginalRequest


@dataclass(frozen=True, slots=True)
class Sleep:
    """Pause."""

    seconds: float


@dataclass(frozen=True, slots=True)
class WaitFor:
    """Pause until `future` is done, but at most for `seconds`."""

    future: Future[None]
    seconds: float


@dataclass(frozen=True, slots=True)
class Forward:
    """Send a request to another node. The result is a PrimaryResponse; raises NotSent or ConnectionLost."""

    outgoing: OutgoingRequest


Step = RunView | RunSync | ReadMount | RunInThread | ReadBody | Sleep | WaitFor | Forward
type Steps[T] = Generator[Step, Any, T]
