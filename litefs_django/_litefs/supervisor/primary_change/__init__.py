"""Hand the primary role to another node without losing a write."""

from __future__ import annotations

HOW_TO_CHANGE_FIXED_PRIMARY = (
    'LITEFS["LEADER_ELECTION"] is "static": LITEFS["PRIMARY"] sets the primary. To change it:\n'
    "1. Stop litefs_run on {primary}.\n"
    "2. Check in litefs_status that {name} is not behind the other nodes.\n"
    "3. Stop litefs_run on all nodes.\n"
    '4. Set LITEFS["PRIMARY"] to {name!r} on all nodes.\n'
    "5. Start {name}, then the other nodes."
)
