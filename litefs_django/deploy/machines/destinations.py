"""Rejects destinations in the syntax of scp or a browser, because ssh would read them as host names."""

import re
from collections.abc import Mapping

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.machine import resolve_destination

# Like https://USER@HOST:PORT/PATH, in which all but HOST is optional.
_PARTS = re.compile(r"(https?://)?(?P<user>[^/]*@)?(?P<host>[\w.-]+|\[[\w:.]+\])(:(?P<port>\d*))?(/(?!/).*)?")


def check_destinations(machines: Mapping[str, str]) -> None:
    """Raise DeployError with the form that works, for a destination such as root@HOST:2222."""
    for name, destination in machines.items():
        advice = _advice(destination)
        # An alias in ~/.ssh/config may have any form.
        if advice and not _resolves(destination):
            raise DeployError(f'LITEFS_DEPLOY["MACHINES"]["{name}"]: ssh cannot connect to {destination!r}. {advice}')


def _advice(destination: str) -> str:
    """Return how to write a destination for ssh, or "" if no mistake is known."""
    text = destination.removeprefix("ssh://") if "[" in destination else destination
    parts = _PARTS.fullmatch(text)
    if not parts:
        return ""
    user = parts["user"] or ""
    host = parts["host"].strip("[]")
    port = parts["port"]
    if port and ":" in host:  # OpenSSH 9.2 rejects an IPv6 address after ssh://
        return f"Add 'Host {host}' with 'Port {port}' to ~/.ssh/config. Write {user + host!r}."
    meant = f"ssh://{user}{host}:{port}" if port else user + host
    return "" if meant == destination else f"Write {meant!r}."


def _resolves(destination: str) -> bool:
    try:
        return bool(resolve_destination(destination))
    except DeployError:
        return False
