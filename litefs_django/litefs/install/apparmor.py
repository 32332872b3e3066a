"""AppArmor's profile for fusermount3. Since Ubuntu 25.04, it allows mounts only in a few directories."""

import re
import shlex
from collections.abc import Iterable
from pathlib import Path

from litefs_django.system.paths import exists

PROFILE = Path("/etc/apparmor.d/fusermount3")
ENABLED = Path("/sys/module/apparmor/parameters/enabled")

# The mount point of a rule, which ends with a comma outside of braces (apparmor.d(5)).
_MOUNT_POINT = re.compile(r'(?<![\w-])mount\s[^\n]*?->\s*(?:"([^"]+)"|((?:\{[^}]*\}|[^\s,])+))')
_VARIABLES = {"@{HOME}": "{/home/*,/root}", "@{run}": "{/run,/var/run}"}
_WILDCARDS = {"**": ".*", "*": "[^/]*", "{": "(?:", ",": "|", "}": ")"}


def refused_paths(paths: Iterable[Path]) -> list[Path]:
    """Return those paths that no rule allows. Return none if the profile is missing or off."""
    try:
        profile = PROFILE.read_text("utf-8", "replace")
        if ENABLED.read_text().strip() != "Y" or exists(PROFILE.parent / "disable" / PROFILE.name):
            return []
        local = _local_rules().read_text("utf-8", "replace") if exists(_local_rules()) else ""
        rules = re.sub("#.*", "", f"{profile}\n{local}")
        allowed = [_as_expression(quoted or plain) for quoted, plain in _MOUNT_POINT.findall(rules)]
    except OSError, re.error:
        return []
    if re.search(r"flags=\([^)]*(complain|unconfined)", rules):
        return []
    return [path for path in paths if not any(pattern.fullmatch(f"{path}/") for pattern in allowed)]


def command_to_allow(paths: Iterable[Path]) -> str:
    """Return the command with which root allows mounts on these paths."""
    rules = " ".join(f'mount fstype={{fuse,fuse.*}} -> "{path}/", umount "{path}/",' for path in paths)
    return f"echo {shlex.quote(rules)} >> {_local_rules()} && apparmor_parser --replace {PROFILE}"


def _local_rules() -> Path:
    return PROFILE.parent / "local" / PROFILE.name


def _as_expression(pattern: str) -> re.Pattern[str]:
    """Translate one of AppArmor's globs. An unknown variable matches any name."""
    pattern = re.sub(r"@\{\w+\}", lambda variable: _VARIABLES.get(variable[0], "*"), pattern)
    parts = re.findall(r"\*\*|.", pattern)
    return re.compile("".join(_WILDCARDS.get(part) or re.escape(part) for part in parts))
