"""The durations of a backup's problems, which no restart resets (DESIGN.md, "Delays"). Pure."""

from collections.abc import Iterable
from dataclasses import dataclass

from litefs_django.backup.status_file import BackupStatus


@dataclass(frozen=True, slots=True)
class Delays:
    """Seconds in which the site had a primary, while a backup was incomplete, had errors, or had never been tested."""

    behind: float = 0.0
    failing: float = 0.0
    untested: float = 0.0

    def after(self, seconds: float, status: BackupStatus) -> Delays:
        """Add a time in which the primary had this status."""
        failing = self.failing + seconds if status.error else self.failing
        return Delays(self.behind + seconds, failing, self.untested + seconds)

    def limited_by(self, status: BackupStatus, now: float) -> Delays:
        """Remove what the primary's status disproves. `now` is its Unix time."""
        if status.stored is None or status.complete_at is None:  # this primary has not completed the backup yet
            return self
        return Delays(
            behind=min(self.behind, max(0.0, now - status.complete_at)),
            failing=self.failing if status.error else 0.0,
            untested=0.0 if status.proved_at else self.untested,
        )


def longest(counts: Iterable[Delays | None]) -> Delays:
    """Combine the counts of several nodes. A node that was away has counted too little."""
    known = [Delays(), *filter(None, counts)]
    return Delays(
        behind=max(delays.behind for delays in known),
        failing=max(delays.failing for delays in known),
        untested=max(delays.untested for delays in known),
    )
