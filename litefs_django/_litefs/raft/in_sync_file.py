"""The record of the in-sync nodes on this node's disk. The Raft log is in memory: a restart of all nodes loses it."""

from __future__ import annotations

import json
import logging
from dataclasses import asdict
from pathlib import Path

from litefs_django._litefs.raft.rules.in_sync import NO_RECORD, InSync
from litefs_django._litefs.system.atomic_file import write_atomically

logger = logging.getLogger(__name__)

NAME = "in_sync.json"


class InSyncFile:
    """The file in `directory`. A missing or damaged one counts as no record: a majority of the nodes has others."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / NAME
        self.record = self._read()

    def _read(self) -> InSync:
        try:
            return InSync.read(json.loads(self.path.read_text("utf-8")))
        except FileNotFoundError:
            return NO_RECORD
        except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
            logger.error("Cannot read %s, continuing without it: %s", self.path, error)
            return NO_RECORD

    def write(self, record: InSync) -> None:
        """Return once the record is on the disk. Raise OSError."""
        write_atomically(self.path, json.dumps(asdict(record)))
        self.record = record
