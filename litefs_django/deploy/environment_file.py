"""The site's secrets: lines like NAME=value. Nothing in a value is expanded."""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from litefs_django.deploy.errors import DeployError

_ENTRY = re.compile(
    r"""[ \t]*(?:\#.*|(?:export[ \t]+)?(?P<name>[A-Za-z_]\w*)[ \t]*=[ \t]*
    (?:"(?P<double>[^"]*)"(?:[ \t]+\#.*)?|'(?P<single>[^']*)'(?:[ \t]+\#.*)?|(?P<plain>(?![ \t"']).*?)))?
    [ \t]*(?:\n|\Z)""",
    re.VERBOSE | re.ASCII,
)
_RESERVED = ("DJANGO_SETTINGS_MODULE", "HOME", "LITEFS_SECRET", "LITEFS_STATIC_ROOT", "NODE", "PATH")


def read_environment_file(path: Path) -> dict[str, str] | None:
    """Return the variables; None if there is no such file. Raise DeployError, whose message contains no value."""
    try:
        text = path.read_text("utf-8-sig")
    except FileNotFoundError:
        return None
    except (OSError, UnicodeError) as error:
        raise DeployError(f"{path} cannot be read as UTF-8 text: {getattr(error, 'strerror', 'invalid')}.") from None
    variables, position = {}, 0
    while position < len(text):
        entry = _ENTRY.match(text, position)
        if entry is None or "\0" in entry[0]:
            line = text.count("\n", 0, position) + 1
            raise DeployError(f"{path}, line {line}: write NAME=value, NAME='value' or NAME=\"value\".")
        if entry["name"] in _RESERVED:
            raise DeployError(f"{path} sets {entry['name']}, which litefs_deploy sets itself. Remove that line.")
        if entry["name"]:
            variables[entry["name"]] = entry["double"] or entry["single"] or entry["plain"] or ""
        position = entry.end()
    return variables


def check_not_committed(path: Path) -> None:
    """Raise DeployError if the file is in a git repository that does not ignore it."""
    with suppress(FileNotFoundError):  # there is no git
        ended = subprocess.run(["git", "check-ignore", "--", path.name], cwd=path.parent, capture_output=True)
        if ended.returncode == 1:
            raise DeployError(
                f"{path} contains secrets, but git does not ignore it. Add {path.name} to .gitignore. If it is "
                f'committed, also run "git rm --cached {shlex.quote(path.name)}", and change the secrets.'
            )


def as_shell(variables: Mapping[str, str]) -> str:
    return "".join(f"export {name}={shlex.quote(value)}\n" for name, value in variables.items())
