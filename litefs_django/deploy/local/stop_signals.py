"""Handles Ctrl-C, SIGTERM and SIGHUP in a program that must stop its nodes before it exits."""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_STDOUT_AND_STDERR = (1, 2)


def interrupt_on_signals() -> None:
    """Handle SIGTERM like Ctrl-C, and SIGHUP, too, but without output: the terminal is closed."""

    def interrupt(number: int, frame: FrameType | None) -> None:
        ignore_signals()
        if number == signal.SIGHUP:
            for output in _STDOUT_AND_STDERR:
                os.dup2(os.open(os.devnull, os.O_WRONLY), output)
        raise KeyboardInterrupt

    for number in _SIGNALS:
        signal.signal(number, interrupt)


def ignore_signals() -> None:
    """Keep a second Ctrl-C from interrupting the clean-up. Each node has a timeout."""
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_IGN)


@contextmanager
def delayed_signals() -> Iterator[None]:
    """Handle signals after the block. A process that Ctrl-C interrupts during its start would be left running."""
    received: list[int] = []
    try:
        with handling_signals(lambda number, frame: received.append(number)):
            yield
    finally:
        for number in received:
            signal.raise_signal(number)


@contextmanager
def handling_signals(handler: Callable[[int, FrameType | None], None]) -> Iterator[None]:
    """Pass SIGINT, SIGTERM and SIGHUP to `handler` during the block."""
    previous = {number: signal.signal(number, handler) for number in _SIGNALS}
    try:
        yield
    finally:
        for number in _SIGNALS:
            signal.signal(number, previous[number])
