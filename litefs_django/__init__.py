"""High availability for Django projects on SQLite, with unmodified LiteFS.

The public names are imported when they are first used (PEP 562), because the supervisor imports this package and must
not load Django.
"""

from __future__ import annotations

from litefs_django.version import __version__ as __version__

__all__ = [
    "ClusterStatus",
    "CommitOutcomeUnknown",
    "Lease",
    "Node",
    "NodeStatus",
    "NotPrimaryError",
    "Position",
    "Problem",
    "ReadCanceled",
    "cluster_status",
    "is_primary",
    "position",
    "primary",
    "status",
    "wait_for",
]

TYPE_CHECKING = False
if TYPE_CHECKING:
    from litefs_django.conf.settings import Node
    from litefs_django.exceptions import CommitOutcomeUnknown, NotPrimaryError, ReadCanceled
    from litefs_django.health.rules import Problem
    from litefs_django.health.status.cluster_results import ClusterStatus
    from litefs_django.health.status.results import Lease, NodeStatus
    from litefs_django.litefs.positions import Position
    from litefs_django.node import cluster_status, is_primary, position, primary, status, wait_for
else:
    _CLASS_MODULES = {
        "ClusterStatus": "health.status.cluster_results",
        "CommitOutcomeUnknown": "exceptions",
        "Lease": "health.status.results",
        "Node": "conf.settings",
        "NodeStatus": "health.status.results",
        "NotPrimaryError": "exceptions",
        "Position": "litefs.positions",
        "Problem": "health.rules",
        "ReadCanceled": "exceptions",
    }

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from importlib import import_module

        return getattr(import_module(f"{__name__}.{_CLASS_MODULES.get(name, 'node')}"), name)

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
