"""Hand the primary role to another node without losing a write."""

HOW_TO_CHANGE_FIXED_PRIMARY = (
    'LITEFS["LEADER_ELECTION"] is "static": LITEFS["PRIMARY"] sets the primary. To change it:\n'
    "1. Stop litefs_run on all nodes, {primary} first.\n"
    '2. Set LITEFS["PRIMARY"] to {name!r} on all nodes.\n'
    "3. Start all nodes."
)
