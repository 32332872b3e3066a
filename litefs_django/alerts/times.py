"""The durations of alerts, in seconds. docs/howto/alerts.md states them."""

INTERVAL = 15.0  # between two checks
IDLE_INTERVAL = 30.0  # between two checks while there is no problem and nothing to send
REPORT_TIMEOUT = 120.0  # until a problem is reported; with two checks and the delivery, under 3 minutes
LONG_REPORT_TIMEOUT = 600.0  # the same for a problem that comes and goes, or that a deploy or a restart explains
MIGRATION = 3600.0  # the same during a migration
RESTART = 60.0  # the uptime until which a node counts as restarting
COOL_DOWN = 120.0  # without a problem, until its end is reported
LONGEST_DELAY = 6 * 3600.0
DAY = 86400.0
MEMORY = 7 * DAY  # until an end or a change of the primary is forgotten

HEARTBEAT = 60.0
TIMEOUT = 20.0  # for a mail server or a URL
RETRY = 60.0  # until the first retry, and until the next node sends instead
_PROMPT_RETRIES = 10  # these take 3 hours
_LONGEST_PROMPT_PAUSE = 1800.0

_DAMPING = 5.0  # the factor by which each repetition extends a delay
_MAX_REPETITIONS = 10  # further ones would change nothing, but the power could overflow


def retry_pause(failures: int) -> float:
    """Return the pause before the next attempt. It doubles up to half an hour."""
    if failures > _PROMPT_RETRIES:
        # A slow server, or a URL with one bad target of two, delivers each attempt although it counts as failed.
        return LONGEST_DELAY
    return min(RETRY * 2.0 ** (failures - 1), _LONGEST_PROMPT_PAUSE)


def damped(delay: float, repetitions: int) -> float:
    """Return a longer delay for something that keeps happening. It grows up to LONGEST_DELAY."""
    if repetitions <= 0 or delay >= LONGEST_DELAY:
        return delay
    return min(delay * _DAMPING ** min(repetitions, _MAX_REPETITIONS), LONGEST_DELAY)
