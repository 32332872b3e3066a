"""`LITEFS["LITEFS_YML"]`: reject the keys of litefs.yml that would lose data or stop replication.

LiteFS itself checks all others when it starts. Source: LiteFS v0.5.14, cmd/litefs/config.go and mount_linux.go.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django._litefs.errors import SettingProblem


def _set_by(setting: str) -> tuple[str, str]:
    return "is set by litefs_django.", f"Set {setting} instead."


# Message and hint for each rejected key.
REJECTED: Mapping[str, Any] = {
    "exec": ("would start a second application.", "Run `manage.py litefs_run -- COMMAND`."),
    "exit-on-error": ("would keep a failed LiteFS running without a mount.", "Remove it."),
    "data": {"dir": _set_by('LITEFS["DATA_PATH"]'), "retention": _set_by('LITEFS["RETENTION"]')},
    "fuse": {"dir": _set_by('LITEFS["MOUNT_PATH"]'), "allow-other": _set_by('LITEFS["ALLOW_OTHER"]')},
    "http": {},
    "lease": {
        "type": _set_by('LITEFS["LEADER_ELECTION"]'),
        "hostname": _set_by('LITEFS["NODE"]'),
        "advertise-url": _set_by('"ADDRESS" and "HTTP_PORT" in LITEFS["NODES"]'),
        # LiteFS changes the primary in the middle of commits.
        "promote": ("would lose acknowledged writes.", "Remove it, and use `manage.py litefs_promote`."),
        "consul": {
            "url": _set_by('LITEFS["CONSUL"]["URL"]'),
            "key": _set_by('LITEFS["CONSUL"]["KEY"]'),
            "ttl": _set_by('LITEFS["CONSUL"]["TTL"]'),
        },
    },
    # store.go, streamBackup: "The backup service is the data authority".
    "backup": (
        "would lose acknowledged writes: LiteFS replaces the live database with the backup if they differ.",
        'Remove it. For backups, set LITEFS["BACKUP"].',
    ),
}


def check_litefs_yml(settings: LiteFSSettings) -> Iterator[SettingProblem]:
    """Yield a problem for each rejected key, and each value that litefs.yml cannot contain."""
    yield from _check(settings.litefs_yml, REJECTED)


def check_static_candidate(settings: LiteFSSettings) -> Iterator[SettingProblem]:
    """Yield a problem if a static lease could have two primaries, or none."""
    if settings.has_fixed_primary and "candidate" in settings.litefs_yml.get("lease", {}):
        yield _problem(("lease", "candidate"), "is set by litefs_django.", 'Set LITEFS["PRIMARY"] instead.')


def check_http_address(settings: LiteFSSettings) -> Iterator[SettingProblem]:
    """Yield a problem if LiteFS would listen on another port than the one that the other nodes connect to."""
    address = settings.litefs_yml.get("http", {}).get("addr")
    port = settings.cluster.this_node.http_port
    if address is not None and settings.has_relay:
        yield _problem(("http", "addr"), "is chosen by litefs_run at each start.", "Remove it.")
    elif address is not None and not str(address).endswith(f":{port}"):
        hint = f'Write ":{port}", or set "HTTP_PORT" of this node.'
        yield _problem(("http", "addr"), f"is {address!r}, but the other nodes connect to port {port}.", hint)


def _check(value: object, rejected: Mapping[str, Any] | None, *path: object) -> Iterator[SettingProblem]:
    if isinstance(value, Mapping):
        for key, item in value.items():
            entry = (rejected or {}).get(key)
            if isinstance(entry, tuple):
                yield _problem((*path, key), *entry)
            else:
                yield from _check(item, entry, *path, key)
    elif rejected is not None:
        # It would replace the section that litefs_django writes.
        yield _problem(path, f"{value!r} is not a dict.", "Write a dict.")
    elif not isinstance(value, (str, int, float, list, tuple)):
        message = f"{value!r} is not a str, number, bool, list or dict."
        yield _problem(path, message, "Write paths as str, and durations like '1m30s'.")


def _problem(path: tuple[object, ...], message: str, hint: str) -> SettingProblem:
    return SettingProblem("E008", 'LITEFS["LITEFS_YML"]' + "".join(f'["{key}"]' for key in path), message, hint)
