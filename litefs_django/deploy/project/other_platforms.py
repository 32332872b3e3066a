"""Quotes the commands that a project declares for other platforms, in a Procfile or a Dockerfile.

The deploy never runs them: they start servers of their own, and expect another system. The owner takes what applies.
"""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from litefs_django.conf.directories import is_general
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing.pip_format import read_text
from litefs_django.deploy.project.project import Project
from litefs_django.deploy.project.secret_values import without_secrets
from litefs_django.system.paths import exists

_PROCFILE = re.compile("Procfile")
_DOCKERFILE = re.compile(r"(.+\.)?(Docker|Container)file([._-]\w+)?")
_NOT_FOR_PRODUCTION = re.compile(
    r"(?<![a-z])(ci|dev(el(op(ment)?)?|container)?|docs?|local|tests?|dockerignore)(?![a-z])"
)
_PROCESS = re.compile(r"^[ \t]*([\w-]+):[ \t]*(\S.*)", re.MULTILINE)
# A RUN instruction: the lines of a here-document, or else the rest of the line.
_RUN = re.compile(
    r"""^[ \t]*RUN[ \t]+(?:--\S+[ \t]+)*
    (?:<<-?["']?(?P<end>\w+).*\n(?P<script>(?s:.*?))^[ \t]*(?P=end)[ \t]*$|(?P<line>.*))""",
    re.MULTILINE | re.IGNORECASE | re.VERBOSE,
)
_START = re.compile(r"^[ \t]*(?:CMD|ENTRYPOINT)[ \t](.*)", re.MULTILINE | re.IGNORECASE)
_MANAGEMENT = re.compile(r"^[ \t]*(?![#;\s])(.*(?:manage\.py|django-admin) .*)", re.MULTILINE)
_COMMAND = re.compile(r"""(?:"[^"\n]*"|'[^'\n]*'|(?!&&)[^;\n])+""")  # up to && or ; outside of quotes
# The deploy does the work of these itself: it provides a user, directories, and the Python packages.
_PREPARES_IMAGE = re.compile(
    r"(if|fi|set|rm|mkdir|chown|chmod|(user|group)(add|mod)|add(user|group))\b"
    r"|apt(-get)? (-\S+ )*(update|upgrade|clean)\b"
    r"|(\S*python[\d.]* -m |uv |\S*/)?(pip[3x]?|poetry|pipenv|pdm|uv) (install|sync|wheel|export|config|venv)\b"
)
_MAX_LINES = 20  # of one file
_MAX_LENGTH = 200  # characters of a line


def find_processes(project: Project) -> dict[str, list[str]]:
    """Return the entries of each Procfile by its name, except "web": the deploy has its own server."""
    found = {}
    for path in _find_files(project, _PROCFILE):
        entries = _PROCESS.findall(_read(path))
        found[project.name(path)] = [f"{name}: {command}" for name, command in entries if name != "web"]
    return found


def find_build_lines(project: Project) -> dict[str, list[str]]:
    """Return the commands that build or start the site in each Dockerfile, by the name of their file."""
    found = {}
    for path in _find_files(project, _DOCKERFILE):
        text = _read(path)
        # Further down, a project also has the images of its other services, such as a proxy.
        if path.parent in _top_directories(project) or re.search("python|django", text, re.IGNORECASE):
            found[project.name(path)] = [line for line in _run_commands(text) if not _PREPARES_IMAGE.match(line)]
            found |= _find_start_lines(project, text)
    return found


def _find_start_lines(project: Project, dockerfile: str) -> dict[str, list[str]]:
    """Return the management commands in the files that the image starts with. Workers are often there."""
    named = {Path(word).name for line in _START.findall(dockerfile) for word in re.findall(r"[\w./-]+\.\w+", line)}
    files = [path for path in sorted(project.files.paths) if path.name in named and path.suffix != ".py"]
    return {project.name(path): _MANAGEMENT.findall(_read(path)) for path in files}


def quote(files: Mapping[str, Sequence[str]]) -> str:
    """Return the lines of these files for the terminal, each after a line break; "" if there are none."""
    quoted = []
    for name, lines in files.items():
        quoted += [f"{name} | {_shortened(without_secrets(line))}" for line in lines[:_MAX_LINES]]
        if len(lines) > _MAX_LINES:
            quoted.append(f"{name} has {len(lines) - _MAX_LINES} more.")
    return "".join(f"\n    {''.join(filter(str.isprintable, line))}" for line in quoted)


def _shortened(line: str) -> str:
    line = " ".join(line.split())
    return line if len(line) <= _MAX_LENGTH else f"{line[:_MAX_LENGTH]} ..."


def _run_commands(dockerfile: str) -> Iterator[str]:
    text = re.sub(r"(?m)^[ \t]*(#.*)?\n", "", dockerfile)  # Docker also drops these within a continued line
    text = re.sub(r"\\[ \t]*\n", " ", text)
    for instruction in _RUN.finditer(text):
        for part in _COMMAND.findall(instruction["script"] or instruction["line"] or ""):
            if command := " ".join(part.lstrip("&").split()).removeprefix("then "):
                yield command


def _top_directories(project: Project) -> list[Path]:
    """Return the directory of manage.py, and those above it in the repository or the release."""
    above = [project.directory, *(parent for parent in project.directory.parents if not is_general(parent))]
    top = next((directory for directory in above if exists(directory / ".git")), project.root)
    return [directory for directory in above if directory.is_relative_to(top)]


def _find_files(project: Project, name: re.Pattern[str]) -> list[Path]:
    nearby = [path for directory in _top_directories(project) for path in directory.glob("*")]
    return sorted(
        path
        for path in {*nearby, *project.files.paths}
        if name.fullmatch(path.name) and os.path.isfile(path)
        if not _NOT_FOR_PRODUCTION.search(project.name(path).lower())
    )


def _read(path: Path) -> str:
    try:
        return read_text(path)
    except DeployError:  # the site does not need this file
        return ""
