"""Levels and labels for the journal of a machine. `litefs_deploy logs` hides the lines of the level INFO."""

import logging
import os
import re
from collections.abc import Sequence
from logging.handlers import SysLogHandler


class _Formatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        """Begin each line with its priority (sd-daemon(3))."""
        priority = SysLogHandler.priority_names.get(record.levelname.lower(), SysLogHandler.LOG_WARNING)
        return "\n".join(f"<{priority}>{line}" for line in super().format(record).split("\n"))


def log_to_journal(name: str) -> None:
    """Send this process's records to stderr, which is the journal."""
    handler = logging.StreamHandler()
    handler.setFormatter(_Formatter(f"{name} | %(message)s"))
    logging.basicConfig(level=logging.INFO, handlers=[handler])


def to_journal(label: str, priority: str = "notice") -> list[str]:
    """Return the beginning of a command whose lines get this label. `priority` is for stdout; the site's is notice."""
    return ["systemd-cat", f"--identifier={label}", f"--priority={priority}", "--stderr-priority=notice"]


def label_of(command: Sequence[str]) -> str:
    """Return the name of a command in the log: "run_huey" for `python manage.py run_huey`, or "celery"."""
    names = (os.path.basename(word) for word in command if not word.startswith("-"))
    found = next((name for name in names if not re.fullmatch(r"python[\d.]*|manage\.py|django-admin", name)), "python")
    return re.sub(r"[^\w.-]", "_", found, flags=re.ASCII)
