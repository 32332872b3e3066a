"""Format in which the processes of litefs_run send their log to supervisor/processes/output.py."""

from __future__ import annotations

import logging


class LevelFormatter(logging.Formatter):
    """Prefixes each line of a record with its level, including the lines of a traceback."""

    def format(self, record: logging.LogRecord) -> str:
        return "\n".join(f"{record.levelname} {line}" for line in super().format(record).splitlines())
