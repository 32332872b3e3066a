"""The times of LITEFS_DEPLOY["SCHEDULE"], which systemd interprets (systemd.time(7))."""

from __future__ import annotations

import re
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

# Each hour of each day. With a zone, systemd would skip the hour that is repeated in autumn.
_ALL_DAY = re.compile(r"minutely|hourly|(\*-\*-\* +)?\*:\S+", re.IGNORECASE)


def _lacks_zone(when: str) -> bool:
    """Return True if the time depends on the zone of the machine."""
    when = when.strip()
    _, _, last_word = when.rpartition(" ")
    return not _is_zone(last_word) and not _ALL_DAY.fullmatch(when)


def _is_zone(word: str) -> bool:
    if word.upper() == "UTC":
        return True
    try:
        ZoneInfo(word)
    except (ZoneInfoNotFoundError, ValueError, OSError):
        return False
    return True


def in_zone(when: str, zone: str) -> str:
    """Add the zone, if there is one, to a time that needs it."""
    return f"{when.strip()} {zone}" if zone and _lacks_zone(when) else when
