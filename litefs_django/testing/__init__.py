"""Helpers for a site's own tests. They need neither LiteFS nor FUSE. See docs/howto/testing.md."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

from django.dispatch import Signal
from django.test.utils import TestContextDecorator

from litefs_django import signals
from litefs_django.testing import requests, simulation

__all__ = ["as_replica", "send_signal", "unknown_commit"]


class _Helper(TestContextDecorator):
    """A context manager that also decorates tests, synchronous or not."""

    def __init__(self) -> None:
        # Accept no argument: pytest would skip a test with `@as_replica`, which lacks the parentheses.
        super().__init__()

    def create_context(self) -> AbstractContextManager[None]:
        raise NotImplementedError

    def enable(self) -> None:
        self._stack = ExitStack()
        self._stack.enter_context(self.create_context())

    def disable(self) -> None:
        self._stack.close()

    def __exit__(self, *exception: Any) -> None:
        self._stack.__exit__(*exception)


class as_replica(_Helper):  # noqa: N801
    """Behave as on a replica: a write raises NotPrimaryError, and only the views in READS run here.

    The test client sends other requests to a primary. With `has_primary=False`, it gets the responses of an outage.
    """

    def __init__(self, *, has_primary: bool = True) -> None:
        super().__init__()
        self._has_primary = has_primary

    @contextmanager
    def create_context(self) -> Iterator[None]:
        with (
            simulation.running() as current,
            current.as_replica(has_primary=self._has_primary),
            requests.forwarding(current),
        ):
            yield


class unknown_commit(_Helper):  # noqa: N801
    """Let the next commit raise CommitOutcomeUnknown. `saved` decides whether its changes are in the database."""

    def __init__(self, *, saved: bool) -> None:
        super().__init__()
        self._outcome = simulation.UnknownCommit.SAVED if saved else simulation.UnknownCommit.LOST

    @contextmanager
    def create_context(self) -> Iterator[None]:
        with simulation.running() as current:
            current.unknown_commit = self._outcome
            try:
                yield
                if current.unknown_commit is not None:
                    raise AssertionError("Nothing was committed inside unknown_commit().")
            finally:
                current.unknown_commit = None


def send_signal(signal: Signal, **arguments: Any) -> None:
    """Send one of `litefs_django.signals` with typical arguments, which keywords override. Raise a receiver's error."""
    primary = simulation.PRIMARY
    replica = simulation.REPLICA
    defaults: dict[Signal, dict[str, Any]] = {
        signals.became_primary: {"node": primary},
        signals.became_replica: {"node": replica},
        signals.primary_changed: {"node": replica, "primary": primary.name, "previous": None},
        signals.health_changed: {"node": replica, "is_healthy": not arguments.get("problems"), "problems": ()},
    }
    if signal not in defaults:
        raise ValueError(f"{signal!r} is not one of litefs_django.signals.")
    if unknown := arguments.keys() - defaults[signal].keys():
        raise TypeError(f"This signal has no argument {min(unknown)!r}, only {', '.join(defaults[signal])}.")
    if arguments.get("is_healthy") is False:
        arguments.setdefault("problems", (simulation.DISCONNECTED,))
    signal.send(sender=None, **defaults[signal] | arguments)
