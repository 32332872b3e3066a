"""Recognizes a supervisor that is too old to run beside this code, and names the fix (DESIGN.md, "Upgrading")."""

from __future__ import annotations

import struct
from pathlib import Path

from litefs_django._litefs.system import node_file

UPGRADE_HINT = "Stop all nodes, upgrade each, and start them."
OLD_SUPERVISOR = f"The running litefs_run is too old for the installed version of litefs_django. {UPGRADE_HINT}"


def is_supervisor_too_old(run_path: Path) -> bool:
    """Return True if the running supervisor writes an older node file. A file that one has left does not count."""
    try:
        content = (run_path / node_file.NAME).read_bytes()
        version, heartbeat = struct.unpack_from("=2Q", content)
    except (OSError, struct.error):
        return False
    if version >= node_file.FORMAT:
        return False
    # A heartbeat in the future is from before the machine's last start.
    return 0 <= node_file.boottime_ns() - int(heartbeat) < node_file.STALE_NS
