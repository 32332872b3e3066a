"""The site's secrets: lines like NAME=value. Nothing in a value is expanded, and no message contains one."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from litefs_django._litefs.system.paths import exists
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.records.files import VARIABLE_PREFIX

# A quoted value can have several lines. Any other line is "invalid", so the matches cover the whole file.
_ENTRY = re.compile(
    r"""[ \t]*
    (?: \#.*
      | (?:export[ \t]+)? (?P<name>[A-Za-z_]\w*) [ \t]* = (?P<space>[ \t]*)
        (?: "(?P<double>[^"\0]*)" (?:[ \t]+\#.*)?
          | '(?P<single>[^'\0]*)' (?:[ \t]+\#.*)?
          | (?P<plain>(?![ \t"'])[^\n\0]*?)
        )
    )? [ \t]* (?:\n|\Z)
    | (?P<invalid>.+\n?)""",
    re.VERBOSE | re.ASCII,
)
_RESERVED = ("DJANGO_SETTINGS_MODULE", "HOME", "LITEFS_SECRET", "LITEFS_STATIC_ROOT", "NODE", "PATH")


def readable_variables(path: Path) -> dict[str, str]:
    """Return the site's variables in the valid lines; none if there is no such file."""
    return {name: value for name, value in _all_variables(path).items() if not name.startswith(VARIABLE_PREFIX)}


def dns_options(path: Path) -> dict[str, str]:
    """Return the options of the DNS provider. The site does not get them."""
    own = {name: value for name, value in _all_variables(path).items() if name.startswith(VARIABLE_PREFIX) and value}
    return {name.removeprefix(VARIABLE_PREFIX).lower(): value for name, value in own.items()}


def _all_variables(path: Path) -> dict[str, str]:
    """Return the last value of each name, without those that templates/run sets or takes from the machine."""
    entries = _entries(path) if exists(path) else ()
    return {entry["name"]: _value(entry) for entry in entries if entry["name"] not in (None, *_RESERVED)}


def read_environment_file(
    path: Path, deployed: Mapping[str, str] | None = None, warn: Callable[[str], None] = lambda text: None
) -> dict[str, str] | None:
    """Return the variables; None if there is no such file. Raise DeployError, which names all mistakes.

    A line that dotenv libraries read differently is a mistake, unless its value is `deployed` already.
    """
    if not exists(path):
        return None
    variables = _all_variables(path)
    mistakes: list[str] = []
    for entry in _entries(path):
        name = entry["name"]
        line = entry.string.count("\n", 0, entry.start()) + 1
        place = f"{path}, line {line}"
        ambiguity = _ambiguity(entry, variables) if name in variables else ""
        if entry["invalid"]:
            mistakes.append(f"{place}: write NAME=value, NAME='value' or NAME=\"value\".")
        elif name in _RESERVED:
            mistakes.append(f"{path} sets {name}, which litefs_deploy sets itself. Remove that line.")
        elif ambiguity and deployed and deployed.get(name) == variables[name]:
            warn(f"{place}: {name} {ambiguity}")
        elif ambiguity:
            mistakes.append(f"{place}: {name} {ambiguity}")
        elif name and re.search(r"\$\{\w.*\}|\\\\", entry["single"] or ""):
            warn(f"{place}: {name} keeps its ${{...}} and \\\\, which python-dotenv would replace.")
    if mistakes:
        raise DeployError("\n".join(mistakes))
    return readable_variables(path)


def _entries(path: Path) -> Iterator[re.Match[str]]:
    try:
        return _ENTRY.finditer(path.read_text("utf-8-sig"))
    except (OSError, UnicodeError) as error:
        raise DeployError(f"{path} cannot be read as UTF-8 text: {getattr(error, 'strerror', 'invalid')}.") from None


def _value(entry: re.Match[str]) -> str:
    return entry["double"] or entry["single"] or entry["plain"] or ""


def _ambiguity(entry: re.Match[str], variables: Mapping[str, str]) -> str:
    """Return why other programs give this line another value, and the fix; "" if all agree."""
    text = entry["double"] or entry["plain"] or ""
    literal = f"If it is part of the value, write {entry['name']}='...'."
    if _value(entry) != variables[entry["name"]]:
        return "is set again further down. Remove one of the lines."
    if entry["plain"] and re.search(r"\s#", entry["space"] + text):
        return f"contains a #, which begins a comment only for dotenv libraries. Give a comment its own line. {literal}"
    if re.search(r"\$\{.*\}", text) or set(re.findall(r"\$(\w+)", text)) & {*variables, *_RESERVED}:
        return f"contains a variable, which only dotenv libraries expand. Write its value instead. {literal}"
    if entry["double"] and re.search(r"\\([\\'$abfnrtv]|\Z)", text):
        return f"contains a \\, which only dotenv libraries take for an escape. For \\n, begin a new line. {literal}"
    return ""


def check_not_committed(path: Path) -> None:
    """Raise DeployError if the file is in a git repository that does not ignore it."""
    try:
        ended = subprocess.run(["git", "check-ignore", "--", path.name], cwd=path.parent, capture_output=True)
    except FileNotFoundError:
        # git is not installed.
        return
    if ended.returncode == 1:  # outside of a repository, it is 128
        raise DeployError(
            f"{path} contains secrets, but git does not ignore it. Add {path.name} to .gitignore. If it is "
            f'committed, also run "git rm --cached {shlex.quote(path.name)}", and change the secrets.'
        )


def create_environment_file(path: Path, variables: Mapping[str, str]) -> None:
    """Write a new file that only this user can read. Raise DeployError, or OSError if it exists."""
    text = "".join(_as_line(name, variables) for name in variables)
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    check_not_committed(path)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with open(descriptor, "w", encoding="utf-8") as file:
            file.write(text)
            file.flush()
            os.fsync(descriptor)
    except BaseException:
        path.unlink()
        raise


def _as_line(name: str, variables: Mapping[str, str]) -> str:
    """Return a line that gives exactly this value; if possible, also in dotenv libraries. There are no escapes."""
    value = variables[name]
    quotes = ("'", '"', "") if re.search(r"""[\s#$'"]""", value) else ("",)
    entries = (_ENTRY.match(f"{name}={quote}{value}{quote}\n") for quote in quotes)
    exact = [entry for entry in entries if entry and entry["name"] == name and _value(entry) == value]
    if not exact:
        raise DeployError(f"An environment file cannot hold the value of {name}. Nothing was written.")
    unambiguous = (entry for entry in exact if not _ambiguity(entry, variables))
    return next(unambiguous, exact[0]).string


def as_shell(variables: Mapping[str, str]) -> str:
    return "".join(f"export {name}={shlex.quote(value)}\n" for name, value in variables.items())


def from_shell(script: str) -> dict[str, str]:
    """Return the variables in a result of `as_shell`."""
    variables = {}
    # Every second word is "export".
    for assignment in shlex.split(script)[1::2]:
        name, _, value = assignment.partition("=")
        variables[name] = value
    return variables
