"""The sizes of the sites in `operations`, and the time and memory of a command."""

import os
import re
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

_ROW_SIZE = 500  # bytes
_UPLOAD_SIZE = 20_000  # bytes
_SAMPLE_INTERVAL = 0.05  # seconds


class Size(NamedTuple):
    name: str
    megabytes: float  # of the rows
    uploads: int

    @property
    def rows(self) -> int:
        return int(self.megabytes * 1e6 / _ROW_SIZE)

    def write_uploads(self, directory: Path) -> None:
        for number in range(self.uploads):
            path = directory / f"{self.name}/{number % 20}/{number}.jpg"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(os.urandom(_UPLOAD_SIZE))


def select_texts(rows: int) -> str:
    """Return a query for so many random texts, in the column `text`."""
    numbers = f"WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows})"
    return f"{numbers} SELECT hex(randomblob(240)) AS text FROM n"


class Figures:
    def __init__(self) -> None:
        self.values: dict[str, dict[str, list[float]]] = {}  # by figure, and by the name of the size

    def add(self, figure: str, size: Size, value: float) -> None:
        print(f"{size.name}, {figure}: {value:.3g}", flush=True)
        self.values.setdefault(figure, {}).setdefault(size.name, []).append(value)

    def add_command(self, name: str, size: Size, start: Callable[[], subprocess.Popen[str]], code: int = 0) -> str:
        """Add the seconds and the memory of a command, which must exit with `code`. Return its output."""
        began = time.monotonic()
        peak = 0.0
        output = None
        with start() as process:
            communicate = partial(process.communicate, timeout=_SAMPLE_INTERVAL)
            while output is None:
                peak = max(peak, peak_megabytes(process.pid))
                with suppress(subprocess.TimeoutExpired):
                    output, _ = communicate()
        seconds = time.monotonic() - began
        print(output)
        assert process.returncode == code, f"{name} has exited with {process.returncode}."
        self.add(f"{name}, s", size, seconds)
        self.add(f"{name}, MB", size, peak)
        return output


def peak_megabytes(pid: int) -> float:
    """Return the most resident memory that a process has had, or 0 after its exit."""
    with suppress(OSError):
        if found := re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text()):
            return int(found[1]) * 1024 / 1e6
    return 0.0
