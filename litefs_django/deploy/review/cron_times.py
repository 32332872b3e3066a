"""Translates a time of crontab(5) into the format of systemd.time(7)."""

from collections.abc import Sequence

_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_WEEKDAYS = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
_NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


def as_calendar_events(text: str) -> list[str]:
    """Return the events that together have the same times; none if the text is not a crontab's time."""
    try:
        minute, hour, day, month, weekday = _NICKNAMES.get(text, text).lower().split()
        time = f"{_field(hour, range(24))}:{_field(minute, range(60))}"
        days = _field(day, range(1, 32))
        months = _field(month, range(1, 13), _MONTHS)
        numbers = {number % 7 for number in _numbers(weekday, range(8), _WEEKDAYS)}  # Sunday is 0 or 7
    except ValueError:
        return []
    weekdays = "" if len(numbers) == 7 else ",".join(_WEEKDAYS[number].title() for number in sorted(numbers))
    if day.startswith("*") or weekday.startswith("*"):
        events = [f"{weekdays} *-{months}-{days} {time}"]
    else:  # cron runs a job if either field matches, and systemd only if both do
        events = [f"*-{months}-{days} {time}", f"{weekdays} *-{months}-* {time}"]
    return [event.strip() for event in events]


def _field(text: str, allowed: range, names: Sequence[str] = ()) -> str:
    """Translate one field into systemd's format: "*", a repetition like "00/5", or a list like "01,15"."""
    numbers = _numbers(text, allowed, names)
    if numbers == list(allowed):
        return "*"
    if len(numbers) > 2:
        step = numbers[1] - numbers[0]
        if numbers == list(range(numbers[0], allowed.stop, step)):
            return f"{numbers[0]:02}/{step}"
    return ",".join(f"{number:02}" for number in numbers)


def _numbers(text: str, allowed: range, names: Sequence[str]) -> list[int]:
    """Return the values of a field like "1,10-20/5". Raise ValueError."""
    for number, name in enumerate(names, allowed.start):
        text = text.replace(name, str(number))
    numbers: set[int] = set()
    for part in text.replace("*", f"{allowed[0]}-{allowed[-1]}").split(","):
        span, _, step = part.partition("/")
        first, _, last = span.partition("-")
        start = int(first)
        end = int(last or (allowed[-1] if step else first))
        if names is _WEEKDAYS and end == 0 and start > 0:  # like "fri-sun"
            end = 7
        if start not in allowed or end not in allowed or start > end or int(step or 1) < 1:
            raise ValueError(part)
        numbers.update(range(start, end + 1, int(step or 1)))
    return sorted(numbers)
