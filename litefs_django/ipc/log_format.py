"""Format in which the processes of litefs_run send their log to supervisor/processes/output.py."""

import logging

EVENT_PREFIX = "EVENT "
# As `extra`, makes an INFO record an event of the status. Warnings and errors always are.
AS_EVENT = {"mark": EVENT_PREFIX}


class LevelFormatter(logging.Formatter):
    """Prefixes each line of a record with its level, including the lines of a traceback."""

    def format(self, record: logging.LogRecord) -> str:
        prefix = getattr(record, "mark", "")
        return "\n".join(f"{record.levelname} {prefix}{line}" for line in super().format(record).splitlines())
