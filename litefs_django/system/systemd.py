"""Messages to systemd about this service (sd_notify(3)), and the times of its timers (systemd.time(7))."""

import os
import re
import socket
import subprocess
from datetime import UTC, datetime
from functools import cache, lru_cache


@cache
def take_address() -> str:
    """Return the address of systemd's socket, or "". Call this before any child starts.

    Children must not inherit it: gunicorn would report readiness before it has loaded the project.
    """
    address = os.environ.pop("NOTIFY_SOCKET", "")
    if address.startswith("@"):
        # The socket is in the abstract namespace.
        return "\0" + address[1:]
    return address


def notify(message: str) -> None:
    """Send a message like "READY=1". Never blocks. Raise OSError."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.sendto(message.encode(), socket.MSG_DONTWAIT, take_address())


@lru_cache
def next_run(when: str, after: int) -> float:
    """Return the first Unix time after `after` that matches the OnCalendar expression, or infinity."""
    command = ["systemd-analyze", "calendar", f"--base-time=@{after}", "--", when]
    result = subprocess.run(command, capture_output=True, text=True, timeout=30, check=True)
    found = parse_next_run(result.stdout)
    return found.timestamp() if found else float("inf")


def parse_next_run(text: str) -> datetime | None:
    """Return the next time in the output of `systemd-analyze calendar`; None for never."""
    found = re.search(r"Next elapse:.*?(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d) UTC", text, re.DOTALL)
    return datetime.fromisoformat(found[1]).replace(tzinfo=UTC) if found else None
