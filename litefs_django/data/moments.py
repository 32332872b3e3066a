"""Times as people type and read them, in the project's TIME_ZONE. USE_TZ has no effect."""

import re
from datetime import UTC, date, datetime, time, timedelta, tzinfo

from django.core.management.base import CommandError
from django.utils import timezone

# Stricter than Django's and Python's parsers, which read "17.59" and "20261224" as other times.
_MOMENT = re.compile(
    r"(?:(?P<date>\d{4}-\d\d?-\d\d?|\d{8})(?:T| +))?"
    r"(?P<hour>\d\d?):(?P<minute>\d\d?)(?::(?P<second>\d\d?)(?:[.,](?P<fraction>\d+))?)?"
    r" *(?:(?P<offset>[+-]\d\d(?::?[0-5]\d)?)|(?P<zone>[a-z]+))?",
    re.ASCII | re.IGNORECASE,
)
_UTC = ("Z", "UTC", "GMT")


def parse_moment(text: str, option: str = "--at", *, needs_date: bool = False, local: tzinfo | None = None) -> datetime:
    """Return the time that a user has typed, to the millisecond. Without a fraction, it is the end of that second.

    `local` replaces TIME_ZONE. Raise CommandError.
    """
    typed = f"{option} {text!r}"
    found = _MOMENT.fullmatch(text.strip())
    if needs_date and found is not None and not found["date"]:
        raise CommandError(f"{typed} needs a date. Write it like '2026-12-24 17:59:30'.")
    try:
        if found is None or (found["zone"] or "").upper() in ("AM", "PM"):
            raise ValueError
        zone = _find_zone(found, local or timezone.get_default_timezone())
        clock = time(int(found["hour"]), int(found["minute"]), int(found["second"] or 0))
        moment = datetime.combine(_find_date(found["date"], zone), clock, zone)
        moment = _choose_offset(moment, typed, found["zone"] if zone is not UTC else None).astimezone(UTC)
    except ValueError, OverflowError:
        today = "" if needs_date else " or, for today, '17:59'"
        raise CommandError(
            f"{typed} is not a time of day on the 24-hour clock. Write it like '2026-12-24 17:59:30', "
            f"'2026-12-24 16:59:30Z', '2026-12-24 17:59:30+01:00'{today}."
        ) from None
    now = datetime.now(UTC)
    if moment > now:
        raise CommandError(f"{typed} is in the future: it is {format_moment(now.timestamp(), local)} now.")
    fraction = found["fraction"] or "999"
    milliseconds = int(fraction.ljust(3, "0")[:3])
    return moment + timedelta(milliseconds=milliseconds)


def _find_zone(found: re.Match[str], local: tzinfo) -> tzinfo:
    if found["offset"]:
        return datetime.fromisoformat(f"2000-01-01T00:00{found['offset']}").tzinfo or UTC
    return UTC if (found["zone"] or "").upper() in _UTC else local


def _find_date(text: str | None, zone: tzinfo) -> date:
    if text is None:
        return datetime.now(zone).date()
    return date(*map(int, text.split("-"))) if "-" in text else date.fromisoformat(text)


def _choose_offset(moment: datetime, typed: str, abbreviation: str | None) -> datetime:
    """Return the only time that a clock has shown like this. Abbreviations are ambiguous outside of TIME_ZONE."""
    first, second = (moment.replace(fold=fold) for fold in (0, 1))
    if (first.utcoffset() or timedelta()) < (second.utcoffset() or timedelta()):
        raise CommandError(f"{typed} does not exist in {moment.tzinfo}: the clocks were set forward.")
    choices = [first] if first.utcoffset() == second.utcoffset() else [first, second]
    named = choices
    if abbreviation is not None:
        named = [choice for choice in choices if (choice.tzname() or "").upper() == abbreviation.upper()]
    if len(named) == 1:
        return named[0]
    forms = " or ".join(f"'{choice.isoformat(' ')}'" for choice in choices)
    if named:
        raise CommandError(f"{typed} happened twice in {moment.tzinfo}, when the clocks were set back. Write {forms}.")
    raise CommandError(
        f"{typed}: at that time, TIME_ZONE {moment.tzinfo} has {first.tzname()}, not {abbreviation}. Write a UTC "
        f"offset, like {forms}."
    )


def format_moment(seconds: float, local: tzinfo | None = None) -> str:
    """Return the second of a Unix time, in a form that `parse_moment` accepts."""
    return f"{datetime.fromtimestamp(seconds, local or timezone.get_default_timezone()):%Y-%m-%d %H:%M:%S %Z}"


def format_exactly(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, timezone.get_default_timezone()).isoformat(" ", "milliseconds")
