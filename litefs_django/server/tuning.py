"""Changes to the whole process. They slow down ordinary pages, so each lasts only while it is needed."""

import ctypes
import sys

# Numbers of long computations. Each thread that waits for the GIL wakes up once in an interval, which adds up.
_SEVERAL_COMPUTATIONS = range(3, 33)
_SHORT_SWITCH_INTERVAL = 0.0005  # seconds

_MANY_DOWNLOADS = 20
_SMALL_BLOCK = 256 << 10  # bytes
_LARGE_BLOCK = 32 << 20  # bytes; the most that glibc itself chooses
_M_TRIM_THRESHOLD = -1  # mallopt(3)
_M_MMAP_THRESHOLD = -3


class Tuning:
    """Makes and reverts the changes. The watchdog calls both methods at each check."""

    def __init__(self) -> None:
        self._usual_interval: float | None = None  # while the short one is set
        self._saves_memory = False

    def share_gil(self, computations: int) -> None:
        """Shorten the GIL's switch interval beside several long computations.

        After each system call, a page waits for one switch interval of each thread that computes.
        """
        if computations in _SEVERAL_COMPUTATIONS:
            if self._usual_interval is None:
                self._usual_interval = sys.getswitchinterval()
                sys.setswitchinterval(_SHORT_SWITCH_INTERVAL)
        elif self._usual_interval is not None:
            sys.setswitchinterval(self._usual_interval)
            self._usual_interval = None

    def save_memory(self, downloads: int) -> None:
        """Let malloc return large blocks at once beside many downloads.

        Their buffers fragment glibc's heaps, which would then keep the freed memory.
        """
        is_needed = downloads >= _MANY_DOWNLOADS
        if is_needed == self._saves_memory:
            return
        self._saves_memory = is_needed
        size = _SMALL_BLOCK if is_needed else _LARGE_BLOCK
        mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
        if mallopt is not None:  # musl lacks it
            mallopt(_M_MMAP_THRESHOLD, size)
            mallopt(_M_TRIM_THRESHOLD, 2 * size)
