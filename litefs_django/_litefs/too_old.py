"""Recognizes a supervisor that is too old to run beside this code, and names the fix (DESIGN.md, "Upgrading").

Workers of format 6 import this module late. So it uses only names that their other modules have.
"""

from __future__ import annotations

import struct
from pathlib import Path

from litefs_django._litefs.system import node_file

UPGRADE_HINT = "Stop all nodes, upgrade each, and start them."
OLD_SUPERVISOR = f"The running litefs_run is too old for the installed version of litefs_django. {UPGRADE_HINT}"

_FILE_SIZE = 13 * 8  # bytes of the node file in format 6


def is_supervisor_too_old(run_path: Path) -> bool:
    """Return True if a supervisor of format 5 or older is running. A file that one has left behind does not count."""
    try:
        content = (run_path / node_file.NAME).read_bytes()
        _, heartbeat = struct.unpack_from("=2Q", content)
    except (OSError, struct.error):
        return False
    # A heartbeat in the future is from before the machine's last start.
    return len(content) < _FILE_SIZE and 0 <= node_file.boottime_ns() - heartbeat < node_file.STALE_NS
