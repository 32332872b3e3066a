"""Reads a command line as people type it: with a time that lacks its quotes, or with an option of ssh."""

import re
from collections.abc import Sequence

_TIME_OPTION = re.compile(r"--(at?|si(n|nc|nce)?|un?(t|ti|til)?)(=|$)")  # argparse accepts abbreviations
_DATE = re.compile(r"\d{4}-\d\d?-\d\d?|\d{8}", re.ASCII)
_CLOCK = re.compile(r"\d\d?:\d\d?\S*", re.ASCII)
# A node's name has no capitals. "pm" belongs to the time, so that its error names the 24-hour clock.
_ZONE = re.compile(r"[+-]\d\d(:?\d\d)?|Z|[A-Z]{3,5}|utc|gmt|[ap]m|[AP]M", re.ASCII)
_SSH_PORT = re.compile(r"(?:-[pP]|--port=?)(\d*)", re.ASCII)
_SSH_KEY = ("-i", "--identity")


def join_times(arguments: Sequence[str], *, has_time_value: bool) -> list[str]:
    """Return the arguments of a subcommand, with each time as one. With `has_time_value`, a time needs no option."""
    joined: list[str] = []
    time = ""  # the last argument, if that is a time
    for argument in arguments:
        if time and _continues(time, argument):
            joined[-1] += f" {argument}"
            time += f" {argument}"
            continue
        if _TIME_OPTION.match(argument):
            time = argument.partition("=")[2]
        elif has_time_value or (joined and _TIME_OPTION.fullmatch(joined[-1])):
            time = argument
        else:
            time = ""
        joined.append(argument)
    return joined


def _continues(time: str, argument: str) -> bool:
    """Return True if the argument is the next part of this time."""
    if _DATE.fullmatch(time):
        return bool(_CLOCK.fullmatch(argument))
    return bool(re.search(r"\d:\d\d?([.,]\d+)?$", time) and _ZONE.fullmatch(argument))


def describe_ssh_option(arguments: Sequence[str]) -> str:
    """Return what to write instead of an option of ssh among a deploy's arguments, or ""."""
    for argument, following in zip(arguments, [*arguments[1:], ""], strict=False):
        if found := _SSH_PORT.fullmatch(argument):
            port = found[1] or (following if following.isdecimal() else "2222")
            return f"{argument} is an option of ssh. Write the port into each machine: ssh://root@203.0.113.1:{port}"
        if argument in _SSH_KEY:
            return f"{argument} is an option of ssh. Add the key to ssh-agent, or as IdentityFile to ~/.ssh/config."
    return ""
