"""Signals sent when the primary or the health of this node changes. See docs/reference/python.md.

The `sender` is always None. Each signal has the argument `node`, the NodeStatus of this node.
"""

from django.dispatch import Signal

# This node has become the primary and can write.
became_primary = Signal()

# This node has become a replica.
became_replica = Signal()

# There is a new primary. Arguments:
# - primary: str, its name
# - previous: str | None, the name of the previous one; None for the first signal after litefs_run has started
primary_changed = Signal()

# This node has become healthy or unhealthy. Arguments:
# - is_healthy: bool
# - problems: tuple[Problem, ...], each with a `message` and a `hint`; empty if the node is healthy
health_changed = Signal()
