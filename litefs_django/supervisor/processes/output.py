"""The log of a node: the lines of all its processes except the application, in one format.

    2026-03-14 09:26:53.589+00:00 INFO web1 litefs_run | LiteFS mounted on /litefs

If stderr is systemd's journal, which stores the time itself, a line begins with its priority instead (sd-daemon(3)):

    <6>web1 litefs_run | LiteFS mounted on /litefs
"""

import logging
import os
import re
import selectors
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime

from litefs_django.ipc.log_format import EVENT_PREFIX, LevelFormatter
from litefs_django.supervisor.processes.routine_lines import RoutineLines
from litefs_django.supervisor.processes.stderr_buffer import StderrBuffer
from litefs_django.system.errors import ProcessFailed
from litefs_django.system.threads import Loop

_MAX_LINE = 65536  # longer lines are split, to bound memory
_OWN = "litefs_run"
_EVENT_SOURCES = (_OWN, "lease")
_EVENTS = 50
_MAX_EVENT = 500  # characters
_LAST_LINES = 5  # of each process, for the reason of a failure

# Level at the beginning of a line: "INFO ..." (LevelFormatter), 'level=INFO msg="..."' or "ERROR: ..." (LiteFS).
_LEVEL = re.compile(r"(?:level=)?(DEBUG|INFO|WARN|WARNING|ERROR|CRITICAL):? ")
_PRIORITIES = {"DEBUG": 7, "INFO": 6, "WARNING": 4, "ERROR": 3, "CRITICAL": 2}


@dataclass(slots=True)
class _Source:
    """A process that writes to a pipe."""

    name: str
    on_line: Callable[[bytes], None] | None
    rest: bytes = b""  # the beginning of the next line


class Output:
    """Reads the processes' lines in a thread, and writes them to stderr. A blocked stderr does not block a process.

    `node` is this node's name. `log_handler` writes the supervisor's own log. `events` are the latest warnings,
    errors and AS_EVENT lines of the supervisor and the lease process, with their times. LiteFS's routine lines get the
    level DEBUG. They are written only to the journal, whose readers can filter them, or if `is_verbose`.
    """

    def __init__(self, node: str, stderr: int = 2, *, is_verbose: bool = False) -> None:
        self._node = node
        self._is_journal = _is_journal(stderr)
        self._stderr = StderrBuffer(stderr, lambda text: self._format(time.time(), "WARNING", _OWN, text))
        self._shows_routine = is_verbose or self._is_journal
        self._litefs_lines = RoutineLines()
        self._selector = selectors.DefaultSelector()
        self.events: deque[tuple[float, str]] = deque(maxlen=_EVENTS)
        self._last_lines: dict[str, deque[tuple[str, str]]] = {}  # the level and the text, by the name of the process
        self._own = self.open(_OWN)
        self.log_handler = _PipeHandler(self._own)
        self._loop = Loop("output", self._copy, 0.0)
        self._loop.start()

    def open(self, name: str, on_line: Callable[[bytes], None] | None = None) -> int:
        """Return a pipe for the lines of process `name`. The caller must close it.

        `on_line` is called with each line, in the thread that reads the pipes.
        """
        reader, writer = os.pipe()
        self._last_lines[name] = deque(maxlen=_LAST_LINES)
        self._selector.register(reader, selectors.EVENT_READ, _Source(name, on_line))
        return writer

    def close(self, timeout: float) -> None:
        """Write the remaining output. Wait at most `timeout` seconds for stderr, and for pipes that stay open."""
        deadline = time.monotonic() + timeout
        os.close(self._own)
        self._loop.join(timeout)
        self._stderr.close(deadline - time.monotonic())

    def explain(self, error: Exception) -> str:
        """Return a reason that needs no log around it. Call this after `close`, when all lines have arrived."""
        if not isinstance(error, ProcessFailed):
            return str(error) or repr(error)
        lines = list(self._last_lines.get(error.process, ()))
        errors = [text for level, text in lines if level in ("ERROR", "CRITICAL")]
        return "\n".join([error.summary, *(errors or [text for _, text in lines])])

    def _copy(self) -> None:
        for key, _ in self._selector.select():
            self._read(key.fd, key.data)
        if not self._selector.get_map():
            self._loop.stop()

    def _read(self, reader: int, source: _Source) -> None:
        data = os.read(reader, 65536)
        if not data:
            self._selector.unregister(reader)
            os.close(reader)
        *lines, source.rest = (source.rest + data).split(b"\n")
        if source.rest and (not data or len(source.rest) >= _MAX_LINE):
            lines.append(source.rest)
            source.rest = b""
        if source.on_line:
            for line in lines:
                source.on_line(line)
        self._stderr.write(b"".join(self._process_line(source.name, line) for line in lines))

    def _process_line(self, name: str, line: bytes) -> bytes:
        """Return the line in the format of the log, b"" if it is left out. Add it to `events`."""
        now = time.time()
        level, text = _split_level(line.decode(errors="backslashreplace"))
        if name == "litefs" and level == "INFO":
            level = self._litefs_lines.classify(text, time.monotonic())
            if level == "DEBUG" and not self._shows_routine:
                return b""
        if level != "DEBUG" and text and not text.startswith("  "):  # not the frames of a traceback
            self._last_lines[name].append((level, text))
        if name in _EVENT_SOURCES and text.startswith(EVENT_PREFIX):
            text = text.removeprefix(EVENT_PREFIX)
            self.events.append((now, text[:_MAX_EVENT]))
        elif name in _EVENT_SOURCES and level not in ("DEBUG", "INFO"):
            self._add_warning(now, text[:_MAX_EVENT])
        return self._format(now, level, name, text)

    def _format(self, now: float, level: str, name: str, text: str) -> bytes:
        if self._is_journal:
            start = f"<{_PRIORITIES[level]}>"
        else:
            start = f"{datetime.fromtimestamp(now).astimezone().isoformat(' ', 'milliseconds')} {level} "
        return f"{start}{self._node} {name} | {text}\n".encode()

    def _add_warning(self, now: float, text: str) -> None:
        """Keep only the last repetition, so that retries do not displace the other events."""
        if text.startswith(" "):  # a frame of a traceback
            return
        earlier = [event for event in self.events if event[1] != text]
        self.events = deque([*earlier, (now, text)], _EVENTS)


class _PipeHandler(logging.Handler):
    """Writes to a pipe. Does not block: a record is dropped if the pipe is full."""

    def __init__(self, pipe: int) -> None:
        super().__init__()
        os.set_blocking(pipe, False)
        self._pipe = pipe
        self.setFormatter(LevelFormatter())

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(OSError):
            os.write(self._pipe, f"{self.format(record)}\n".encode(errors="backslashreplace"))


def _split_level(line: str) -> tuple[str, str]:
    """Return the level of a line, and its message without LiteFS's quotes."""
    level = "INFO"
    text = line
    if found := _LEVEL.match(line):
        level = "WARNING" if found[1] == "WARN" else found[1]
        text = line[found.end() :]
    if text.startswith('msg="') and text.endswith('"'):
        text = text.removeprefix('msg="').removesuffix('"').replace('\\"', '"')
    return level, text


def _is_journal(descriptor: int) -> bool:
    """Return True if systemd has connected this descriptor to its journal (systemd.exec(5), $JOURNAL_STREAM)."""
    status = os.fstat(descriptor)
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"
