"""The setting LITEFS_DEPLOY. Its values end up in units, Caddy's configuration and commands, so they are checked."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from litefs_django.deploy.errors import DeployError

_LABEL = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
_DOMAIN = rf"({_LABEL}\.)+[a-z]([a-z0-9-]{{0,61}}[a-z0-9])"
_DESTINATION = r"(?!-)[\w.@:/\[\]-]+"


@dataclass(frozen=True, kw_only=True)
class DeploySettings:
    domains: list[str]
    machines: dict[str, str]
    witnesses: list[str] = field(default_factory=list)
    balancer: bool = False
    env_file: str = ".env.production"
    packages: list[str] = field(default_factory=list)
    build: list[str] = field(default_factory=lambda: ["python manage.py collectstatic --noinput"])
    workers: list[str] = field(default_factory=list)
    schedule: dict[str, str] = field(default_factory=dict)
    check_path: str = "/"
    public_uploads: bool | list[str] = False
    directories: list[str] = field(default_factory=list)
    include: list[str] | None = None  # None: static files and translations

    def environment_path(self, project: Path) -> Path:
        return project / Path(self.env_file).expanduser()

    @property
    def data_nodes(self) -> list[str]:
        return [name for name in self.machines if name not in self.witnesses]


def _matches(pattern: str) -> Callable[[object], bool]:
    return lambda value: isinstance(value, str) and re.fullmatch(pattern, value, re.ASCII) is not None


def _is_command(value: object) -> bool:
    try:
        return isinstance(value, str) and "\0" not in value and bool(shlex.split(value))
    except ValueError:
        return False


def _is_relative_path(value: object) -> bool:
    return isinstance(value, str) and value.isprintable() and bool(value.strip("./")) and not value.startswith("/")


def _list_of(is_valid: Callable[[object], bool]) -> Callable[[object], bool]:
    return lambda value: isinstance(value, list) and all(map(is_valid, value))


def _dict_of(is_key: Callable[[object], bool], is_value: Callable[[object], bool]) -> Callable[[object], bool]:
    return lambda value: isinstance(value, dict) and all(map(is_key, value)) and all(map(is_value, value.values()))


# The test of each key, and what to write.
_KEYS: dict[str, tuple[Callable[[object], bool], str]] = {
    "DOMAINS": (_list_of(_matches(_DOMAIN)), "a list of domain names in lower case, like ['www.example.com']"),
    "MACHINES": (
        _dict_of(_matches(_LABEL), _matches(_DESTINATION)),
        "names of lower-case letters, digits and hyphens, each with a destination for ssh, like "
        "{'web1': 'root@203.0.113.1'}",
    ),
    "WITNESSES": (_list_of(_matches(_LABEL)), "a list of names in MACHINES"),
    "BALANCER": (lambda value: isinstance(value, bool), "True or False"),
    "ENV_FILE": (_matches(r"[^\0]+"), "a path, like '.env.production'"),
    "PACKAGES": (_list_of(_matches(r"[a-z0-9][a-z0-9.+-]*[a-z0-9+]")), "a list of Debian packages, like ['gettext']"),
    "BUILD": (_list_of(_is_command), "a list of command lines, like ['python manage.py collectstatic --noinput']"),
    "WORKERS": (_list_of(_is_command), "a list of command lines, like ['python manage.py run_huey']"),
    "SCHEDULE": (
        _dict_of(_is_command, _matches(r"[\w *:,./~+-]+")),
        "management commands, each with a time in the format of systemd.time(7), like {'clearsessions': 'daily'}",
    ),
    "CHECK_PATH": (_matches(r"/[!-~]*"), "the path of a page, like '/'"),
    "PUBLIC_UPLOADS": (
        lambda value: (
            isinstance(value, bool) or _list_of(_matches(r"(?=.)((?!\.\.?/)[^/*\0]+/)*([^/*\0]+\.\w+)?"))(value)
        ),
        "a list of files below MEDIA_ROOT, or of directories that end with a slash, like ['avatars/', 'default.png'], "
        "or True for all",
    ),
    "DIRECTORIES": (_list_of(_is_relative_path), "a list of directories, relative to manage.py, like ['data']"),
    "INCLUDE": (_list_of(_is_relative_path), "a list of paths, relative to manage.py, like ['static/dist', '**/*.mo']"),
}
assert list(_KEYS) == [each.name.upper() for each in fields(DeploySettings)]


def parse_deploy_settings(raw: Mapping[str, Any]) -> DeploySettings:
    """Raise DeployError for the first mistake."""
    for key, value in raw.items():
        if key not in _KEYS:
            near = get_close_matches(key.upper(), _KEYS, n=1)
            hint = f"Did you mean {near[0]!r}?" if near else f"The keys are: {', '.join(_KEYS)}."
            raise DeployError(f'LITEFS_DEPLOY["{key}"] is not a known key. {hint}')
        if not _KEYS[key][0](value):
            raise DeployError(f'LITEFS_DEPLOY["{key}"]: {value!r} is not valid. Write {_KEYS[key][1]}.')
    for key in ("DOMAINS", "MACHINES"):
        if not raw.get(key):
            raise DeployError(f'LITEFS_DEPLOY["{key}"] is missing. Write {_KEYS[key][1]}.')
    found = DeploySettings(**{key.lower(): value for key, value in raw.items()})
    if not set(found.witnesses) < set(found.machines):
        raise DeployError(f'LITEFS_DEPLOY["WITNESSES"]: {found.witnesses!r} must be some, but not all, of MACHINES.')
    if len(found.machines) == 2:
        raise DeployError(
            "Two machines tolerate no failure, because the primary needs a majority. Add a third one, which can be a "
            'small witness (--witness, or LITEFS_DEPLOY["WITNESSES"]), or use one machine with a backup.'
        )
    return found
