"""pip's format for requirements files, into which all other formats are converted."""

import json
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from urllib.parse import unquote

from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name

from litefs_django.deploy.errors import DeployError

# The values of markers on each kind of machine.
PLATFORMS = [
    {
        "os_name": "posix",
        "sys_platform": "linux",
        "platform_system": "Linux",
        "platform_release": "6.1",
        "platform_machine": processor,
        "python_version": f"3.{minor}",
        "python_full_version": f"3.{minor}.{micro}",
    }
    for minor in range(14, 20)
    for micro in (0, 99)
    for processor in ("x86_64", "aarch64")
]
_ARCHIVES = (".whl", ".zip", ".tar.gz", ".tgz", ".tar.bz2", ".tar.xz")
_INCLUDE = re.compile(r"(?:-(?P<short>[rc])\s*|--(?P<long>requirement|constraint)[=\s]+)(?P<path>(?!https?:)\S.*)")
# Splits any line. Only the target must be there.
_PARTS = re.compile(
    r"(?:(?P<editable>-e|--editable)[=\s]*|(?P<links>-f|--find-links)[=\s]*)?"
    r"(?:(?P<name>[\w.-]+)\s*(?P<extras>\[[^]]*\])?\s*@\s*)?"  # name[extra] @
    r"(?P<target>.*?)(?:#[^\s\[]*)?"  # a requirement, a path or a URL, without its #fragment
    r"(?P<rest>(?:\[[^]]*\])?(?:\s*;.*|\s+--.*)?)"  # [extra] ; marker --hash=...
)
_PROJECT_ROOT = re.compile(r"^(file:///)?\$\{PROJECT_ROOT\}|^\{root:uri\}")  # of PDM and Hatch
_NOT_A_PATH = re.compile(r"-|\$|[\w+.@-]{2,}:")  # begins an option, a variable or a URL
_NAME_IN_URL = re.compile(r"[#&]egg=(?P<egg>[\w.-]+)|(?P<file>[\w.]+)-\d[^/]*\.(?:whl|tar\.gz)\b")
_OWN_EDITABLE = re.compile(r"^# Editable .*\(litefs.django==.*\n(#.*\n)*-e .*", re.MULTILINE)  # from "pip freeze"
_COMMENT = re.compile(r"(^|\s)#.*")


def read_text(path: Path) -> str:
    """Return the text of a user's file, with Unix line ends. "pip freeze" in PowerShell writes UTF-16."""
    try:
        return path.read_text(json.detect_encoding(path.read_bytes()), "replace")
    except OSError as error:
        raise DeployError(f"{path} cannot be read: {error.strerror}.") from error


def split_lines(text: str) -> list[str]:
    """Return the logical lines, without comments. As in pip, a line with only a comment is never continued."""
    joined = [""]
    for line in _OWN_EDITABLE.sub("", text).splitlines():
        if line.lstrip().startswith("#"):
            joined.append("")
        elif line.endswith("\\"):
            joined[-1] += line.strip("\\")
        else:
            joined[-1] += line
            joined.append("")
    lines = [_COMMENT.sub("", line).strip() for line in joined]
    return [line for line in lines if line]


def read_lines(
    path: Path, root: Path, seen: set[Path], constraints: list[str], above: tuple[Path, ...] = ()
) -> Iterator[str]:
    """Yield the lines of this file and of those that it includes, and collect the lines of its constraints files.

    Add all these files to `seen`. `above` has the files that lead here, so that a loop ends.
    """
    if path.resolve() in above:
        return
    seen.add(path.resolve())
    for line in split_lines(read_text(path)):
        include = _INCLUDE.fullmatch(line)
        if include is None:
            yield _relocate_links(line, path.parent, root)
            continue
        other = path.parent / include["path"].strip("\"'")
        lines = list(read_lines(other, root, seen, constraints, (*above, path.resolve())))
        if include["short"] == "r" or include["long"] == "requirement":
            yield from lines
        else:
            constraints += lines


def _relocate_links(line: str, directory: Path, root: Path) -> str:
    """Make the path of --find-links relative to `root`. pip looks for it beside the requirements file first."""
    parts = _parts(line)
    links = directory / parts["target"]
    if parts["links"] and os.path.isdir(links) and not os.path.isabs(parts["target"]):
        return f"--find-links {os.path.relpath(links, root)}"
    return line


def _parts(line: str) -> re.Match[str]:
    parts = _PARTS.fullmatch(line)
    assert parts is not None
    return parts


def local_path(line: str, directory: Path) -> Path | None:
    """Return the file or directory from which pip installs this line if it runs in `directory`."""
    parts = _parts(line)
    target = _PROJECT_ROOT.sub(".", parts["target"].strip("\"'"))
    looks_like_path = "/" in target or target.startswith(".") or target.endswith(_ARCHIVES)
    if target.startswith("file:"):
        target = unquote(re.sub(r"^file:(//(localhost)?)?", "", target))
    elif _NOT_A_PATH.match(target) or not (looks_like_path or parts["editable"] or parts["links"]):
        return None
    return Path(os.path.normpath(directory / target))


def relocate(line: str, directory: Path, root: Path) -> str:
    """Make a path in this line relative to `root` instead of `directory`.

    The result is never editable: later releases share the environment, so it must not refer to the files of this one.
    """
    path = local_path(line, directory)
    parts = _parts(line)
    if path is None:
        return line[parts.end("editable") :].lstrip("= ") if parts["editable"] else line
    if not path.is_relative_to(root) and path.resolve().is_relative_to(root.resolve()):
        path = root / path.resolve().relative_to(root.resolve())  # a symbolic link leads into the project
    if path.is_relative_to(root):
        name = "." if path == root else f"./{path.relative_to(root).as_posix()}"
        option = "--find-links " if parts["links"] else ""
        return f"{option}{name}{parts['extras'] or ''}{parts['rest']}"
    if parts["links"] and parts["target"].startswith("/"):
        return line  # the machines may have the same directory
    fix = f"Move it into {root}, or require it from an index or from git."
    if not os.path.exists(path):
        fix = 'Write NAME==VERSION instead, as "pip list --format=freeze" does, also under conda.'
    raise DeployError(f'The requirement "{line}" is outside of the project, so the machines do not have it. {fix}')


def parse(line: str) -> Requirement | None:
    """Return the requirement, with its name normalized; None for an option, and for a path or URL without a name."""
    if local_path(line, Path()) is not None:
        return None
    without_options = re.split(r"\s+--", line)[0]
    try:
        requirement = Requirement(without_options)
    except InvalidRequirement:
        return None
    requirement.name = canonicalize_name(requirement.name)
    return requirement


def package_name(line: str) -> str:
    """Return the normalized name of the package, or "" if the line does not show it."""
    if requirement := parse(line):
        return requirement.name
    if name := _parts(line)["name"]:
        return canonicalize_name(name)
    if found := _NAME_IN_URL.search(line):
        return canonicalize_name(found["egg"] or found["file"])
    return ""


def is_option(line: str) -> bool:
    return line.startswith("-")


def hashes_in(line: str) -> list[str]:
    return re.findall(r"\s--hash[=\s]+(\S+)", line)


def _applies(requirement: Requirement, platform: dict[str, str], extras: Iterable[str] = ()) -> bool:
    marker = requirement.marker
    return marker is None or any(marker.evaluate(platform | {"extra": extra}) for extra in ("", *extras))


def may_apply(requirement: Requirement, extras: Iterable[str] = ()) -> bool:
    """Return True if some kind of machine installs this requirement, for a package with these extras."""
    return any(_applies(requirement, platform, extras) for platform in PLATFORMS)


def always_applies(requirement: Requirement) -> bool:
    return all(_applies(requirement, platform) for platform in PLATFORMS)
