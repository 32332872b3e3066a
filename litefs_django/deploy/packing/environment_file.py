"""The site's secrets, as python-dotenv reads them. No variable is expanded, and no message contains a value.

# A comment
AWS_ACCESS_KEY_ID=abc
EMAIL_PASSWORD='with $ and # as they are'
"""

from __future__ import annotations

import io
import os
import re
import shlex
import shutil
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing.git import is_ignored, is_tracked
from litefs_django.deploy.records.files import VARIABLE_PREFIX
from litefs_django.system.paths import exists

if TYPE_CHECKING:
    from dotenv.parser import Binding

NAMES = "LITEFS_VARIABLES"  # a variable on the machines, with the names of the site's variables (templates/run)
_RESERVED = (
    *("DJANGO_SETTINGS_MODULE", "HOME", "NODE", "PATH", NAMES),
    *("LITEFS_CANDIDATE", "LITEFS_SECRET", "LITEFS_SITE", "LITEFS_SITE_PORT", "LITEFS_STATIC_ROOT"),
)


def readable_variables(path: Path) -> dict[str, str]:
    """Return the site's variables in the valid lines; none if there is no such file."""
    return {name: value for name, value in _all_variables(path).items() if not name.startswith(VARIABLE_PREFIX)}


def dns_options(path: Path) -> dict[str, str]:
    """Return the options of the DNS provider. The site does not get them."""
    own = {name: value for name, value in _all_variables(path).items() if name.startswith(VARIABLE_PREFIX) and value}
    return {name.removeprefix(VARIABLE_PREFIX).lower(): value for name, value in own.items()}


def _all_variables(path: Path) -> dict[str, str]:
    """Return the last value of each name, without those that templates/run sets or takes from the machine."""
    valid = filter(_is_valid, _entries(path))
    return {str(entry.key): str(entry.value) for entry in valid if entry.key not in _RESERVED}


def _entries(path: Path) -> list[Binding]:
    try:
        return _parse(path.read_text("utf-8-sig") if exists(path) else "")
    except OSError as error:
        raise DeployError(f"{path} cannot be read: {error.strerror}.") from None
    except UnicodeError:
        raise DeployError(f"{path} is not UTF-8 text. Save it with that encoding.") from None


def _parse(text: str) -> list[Binding]:
    """Return the entries that are no comments. dotenv_values() would only log an invalid one."""
    try:
        from dotenv.parser import parse_stream
    except ImportError:
        raise DeployError(
            "litefs_deploy needs python-dotenv. Install it. If you have django-dotenv, which has the same module, "
            "uninstall that first, and replace dotenv.read_dotenv() by dotenv.load_dotenv()."
        ) from None
    return [entry for entry in parse_stream(io.StringIO(text)) if entry.key or entry.error]


def _is_valid(entry: Binding) -> bool:
    """Return True if a shell can export the entry."""
    has_name = re.fullmatch(r"[A-Za-z_]\w*", entry.key or "", re.ASCII) is not None
    return has_name and entry.value is not None and "\0" not in entry.value


def check_environment_file(path: Path, deployed: Mapping[str, str]) -> None:
    """Raise DeployError, which names all mistakes. `deployed` has the variables of the machines."""
    variables = _all_variables(path)
    mistakes = []
    for entry in _entries(path):
        if mistake := _find_mistake(entry, variables, deployed):
            text, line = entry.original
            blank_lines = text.removesuffix(text.lstrip()).count("\n")
            mistakes.append(f"{path}, line {line + blank_lines}: {mistake}")
    if mistakes:
        raise DeployError("\n".join(mistakes))


def _find_mistake(entry: Binding, variables: Mapping[str, str], deployed: Mapping[str, str]) -> str:
    """Return the mistake with its fix, or ""."""
    name = str(entry.key)
    if not _is_valid(entry):
        return "write NAME=value, NAME='value' or NAME=\"value\"."
    if name in _RESERVED:
        return f"litefs_deploy sets {name} itself. Remove that line."
    old = deployed.get(name)
    if old == variables[name]:
        return ""
    if entry.value != variables[name]:
        return f"{name} is set again further down. Remove one of the lines."
    written = entry.original.string.partition("=")[2].strip(" \t\n")
    if old and (written == old or written.startswith((f"'{old}'", f'"{old}"'))):
        return (
            f"{name} is deployed exactly as it is written, but python-dotenv reads a comment, an escape or a space in "
            f"it. To keep the value, write {name}='...', with a \\ before each \\ and ' in it. To change the value, "
            "write it without the comment, escape or space."
        )
    used = set(re.findall(r"\$(\w+)", variables[name])) & {*variables, *_RESERVED}
    if not written.startswith("'") and (used or re.search(r"\$\{.*\}", variables[name])):
        return f"{name} contains a variable, which is not expanded. Write its value, or {name}='...' to keep the $."
    return ""


def check_not_committed(path: Path) -> None:
    """Raise DeployError if git tracks the file."""
    if is_tracked(path):
        raise DeployError(
            f'{path} contains secrets, but git tracks it. Run "git rm --cached {shlex.quote(str(path))}". If it is in '
            "a commit, also change the secrets."
        )


def keep_out_of_git(path: Path, project: Path, note: Callable[[str], None]) -> None:
    """Add the file to the .gitignore beside it, unless git ignores it. Raise DeployError if git could commit it."""
    ignored = is_ignored(path)
    if ignored or shutil.which("git") is None:  # with a .gitignore, the next deploy would need git
        return
    check_not_committed(path)
    # A project without a repository may get one later.
    if ignored is None and not path.parent.resolve().is_relative_to(project.resolve()):
        return
    gitignore = path.parent / ".gitignore"
    pattern = "/" + re.sub(r"([\\*?\[ ])", r"\\\1", path.name)
    with suppress(OSError):  # git has the last word, below
        if ignored is False or not _has_line(gitignore, pattern):
            append_lines(gitignore, pattern, mode=0o666)
            note(f"Added {path.name} to {gitignore}.")
    if is_ignored(path) is False:
        raise DeployError(f"{path} contains secrets, but git does not ignore it. Add {pattern} to {gitignore}.")


def _has_line(path: Path, line: str) -> bool:
    return exists(path) and line.encode() in path.read_bytes().splitlines()


def append_lines(path: Path, text: str, *, mode: int) -> None:
    """Add lines to a file with one write, and sync it. `mode` is for a new file."""
    with open(path, "a+b", opener=lambda name, flags: os.open(name, flags, mode)) as file:
        file.seek(0)
        old = file.read()
        start = "\n" if old and not old.endswith(b"\n") else ""
        file.write(f"{start}{text}\n".encode())
        file.flush()
        os.fsync(file.fileno())


def create_environment_file(
    path: Path, variables: Mapping[str, str], project: Path, note: Callable[[str], None]
) -> None:
    """Write a new file that git ignores, and only this user can read. Raise DeployError, or OSError if it exists."""
    text = "".join(as_line(name, value) for name, value in variables.items())
    # Older versions of python-dotenv misread a quoted value that ends with a backslash.
    if {entry.key: entry.value for entry in _parse(text)} != variables:
        raise DeployError("The installed python-dotenv would misread a value. Upgrade it. Nothing was written.")
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    keep_out_of_git(path, project, note)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with open(descriptor, "w", encoding="utf-8") as file:
            file.write(text)
            file.flush()
            os.fsync(descriptor)
    except BaseException:
        path.unlink()
        raise


def as_line(name: str, value: str) -> str:
    """Return a line that gives exactly this value."""
    if re.fullmatch(r"[\w@%+=:,./-]*", value):
        return f"{name}={value}\n"
    quote = '"' if "\r" in value else "'"  # only double quotes have an escape for it
    escaped = value.replace("\\", "\\\\").replace(quote, f"\\{quote}").replace("\r", "\\r")
    return f"{name}={quote}{escaped}{quote}\n"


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
