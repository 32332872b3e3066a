"""Raises an exception at one point after another, as a signal handler would."""

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from traceback import walk_stack
from types import FrameType
from typing import Any

from django.dispatch import dispatcher

import litefs_django
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper

_PACKAGE = f"{Path(litefs_django.__file__).parent}/"
# Frames that say nothing about the place in the backend.
_HELPERS = ("/interrupts.py", "/contextlib.py")


class Interrupter:
    """The points are each line of the package, and each call and each return from a C function that it causes.

    Two points are the same if their innermost `depth` frames are. With `step`, only every n-th point is used.
    """

    def __init__(self, error: type[BaseException], *, depth: int, step: int = 1) -> None:
        self.count = 0
        self.place = ""
        self.raised: BaseException | None = None  # kept, with the frames of its traceback, as a shell does
        self._error, self._depth, self._step = error, depth, step
        self._seen: set[object] = set()

    @property
    def has_all_points(self) -> bool:
        return self._step == 1

    def points(self) -> Iterator[None]:
        """Yield until a `run` meets no new point."""
        while not self.count or self.raised is not None:
            self.count += 1
            yield

    def skip_points_of(self, work: Callable[[], object]) -> None:
        """Run `work` to its end, so that its points are no longer new."""
        step, self._step = self._step, sys.maxsize
        self.run(work)
        self._step = step

    def run(self, work: Callable[[], object]) -> bool:
        """Interrupt `work` at its first new point. Return True if it has returned anyway."""
        self.raised, self.place, tracer = None, "no point", sys.gettrace()
        gc.disable()  # it would release what is left behind
        try:
            sys.setprofile(self._profile)
            sys.settrace(self._trace)
            work()
        except BaseException as error:
            if self.raised is None or (isinstance(error, KeyboardInterrupt) and error is not self.raised):
                raise
            self.raised = error
            return False
        finally:
            sys.setprofile(None)
            sys.settrace(tracer)
            gc.enable()
        return True

    @contextmanager
    def naming_the_point(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            error.add_note(f"After an exception in the {self.place}")
            raise

    def _trace(self, frame: FrameType, event: str, _: Any) -> Any:
        if event == "line":
            self._visit(frame, event, frame.f_lineno)
        return self._trace if frame.f_code.co_filename.startswith(_PACKAGE) else None

    def _profile(self, frame: FrameType, event: str, function: Any) -> None:
        # Since Python 3.15, no signal is handled between `__enter__` and its block.
        if event == "c_return" and function.__name__ == "__enter__" and sys.version_info >= (3, 15):
            return
        # The traceback keeps this frame, and a method would keep its object, such as a cursor with a lock. A signal
        # handler gets no such reference.
        del function
        if event in ("call", "c_return"):
            self._visit(frame, event, frame.f_lasti)

    def _visit(self, frame: FrameType, event: str, position: int) -> None:
        # Like the lines of atomic() itself, the call of this method comes before the backend can do anything.
        if self.raised is not None or frame.f_code is DatabaseWrapper.savepoint_rollback.__code__:
            return
        # The lock of Django's signal (in Python 3.14) or Python's import lock would stay taken, with any backend.
        if frame.f_code.co_filename in (dispatcher.__file__, "<frozen importlib._bootstrap>"):
            return
        point: list[object] = [event, position, id(frame.f_code)]
        length = 2 + self._depth + frame.f_code.co_filename.endswith(_HELPERS)
        is_ours, caller = frame.f_code.co_filename.startswith(_PACKAGE), frame
        while (len(point) < length or not is_ours) and caller.f_back is not None:
            caller = caller.f_back
            if caller.f_code is Interrupter.run.__code__:
                break
            is_ours |= caller.f_code.co_filename.startswith(_PACKAGE)
            if len(point) < length and not caller.f_code.co_filename.endswith(_HELPERS):
                point.append((id(caller.f_code), caller.f_lasti))
        if not is_ours or tuple(point) in self._seen:
            return
        self._seen.add(tuple(point))
        if len(self._seen) % self._step == 0:
            stack = [f"{Path(each.f_code.co_filename).name}:{line}" for each, line in walk_stack(frame)]
            self.place, self.raised = f"{event} at {' < '.join(stack[:14])}", self._error()
            raise self.raised
