"""The dependencies that a project declares in pyproject.toml, Pipfile, setup.cfg or setup.py."""

import ast
import re
import tomllib
from collections.abc import Iterable, Iterator
from configparser import ConfigParser
from pathlib import Path
from typing import Any

from packaging.utils import canonicalize_name

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing.pip_format import may_apply, parse, read_lines, read_text, split_lines

PRODUCTION = ("production", "prod")  # names of groups, extras and files


def read_toml(path: Path) -> dict[str, Any]:
    """Return the content of a TOML file; {} if it is missing. Raise DeployError."""
    try:
        return tomllib.loads(read_text(path)) if path.is_file() else {}
    except tomllib.TOMLDecodeError as error:
        raise DeployError(f"{path} is not valid TOML: {error}.") from error


class Pyproject:
    """The pyproject.toml in a directory. A missing file counts as an empty one."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / "pyproject.toml"
        self._content = read_toml(self.path)
        self.name = canonicalize_name(self.get("project.name") or self.get("tool.poetry.name") or "")
        # The machines install the extras and groups that have a name for production.
        self.extras = [name for name in PRODUCTION if name in self.get("project.optional-dependencies")]
        self.groups = [name for name in PRODUCTION if name in self.get("dependency-groups")]
        self.has_list = "dependencies" in self.get("project")
        self.is_dynamic = "dependencies" in self.get("project.dynamic")

    def get(self, keys: str) -> Any:
        """Return the value at a dotted path such as "project.name"; {} if it is missing."""
        value = self._content
        for key in keys.split("."):
            value = value.get(key, {})
        return value

    def declared(self) -> list[str]:
        """Return the requirements for production from the standard tables."""
        own = [f"{self.name}[{extra}]" for extra in self.extras]
        groups = [{"include-group": name} for name in self.groups]
        return list(self._expand([*self.get("project.dependencies"), *own, *groups], []))

    def _expand(self, entries: Iterable[Any], seen: list[Any]) -> Iterator[str]:
        """Yield the requirements, and replace those that name a group or one of the project's own extras."""
        for entry in entries:
            if entry in seen:
                continue
            seen.append(entry)
            if isinstance(entry, dict):
                yield from self._expand(self._entries("dependency-groups", entry["include-group"]), seen)
                continue
            requirement = parse(entry)
            if requirement is None or requirement.name != self.name:
                yield entry
            elif may_apply(requirement, self.extras):
                for extra in sorted(requirement.extras):
                    yield from self._expand(self._entries("project.optional-dependencies", extra), seen)

    def _entries(self, table: str, name: str) -> Any:
        """Return the list of a group or an extra, by its normalized name (PEP 735 and 685). Raise DeployError."""
        for key, entries in self.get(table).items():
            if canonicalize_name(key) == canonicalize_name(name):
                return entries
        raise DeployError(f'{self.path} refers to "{name}", which is not in [{table}]. Correct the name.')

    def poetry_table(self) -> dict[str, Any]:
        """Return the dependencies for production from Poetry's own tables, by name."""
        table = dict(self.get("tool.poetry.dependencies"))
        for name in PRODUCTION:
            table |= self.get(f"tool.poetry.group.{name}.dependencies")
        return {name: value for name, value in table.items() if name != "python"}

    def read_unlocked(self, seen: set[Path]) -> list[str]:
        """Return the lines for pip. Refuse what only another tool can resolve."""
        if command := self._command_to_lock():
            raise DeployError(f'{self.path} has dependencies or sources that pip does not read. Run "{command}".')
        if not self.is_dynamic:
            return self.declared()
        if files := self.get("tool.setuptools.dynamic.dependencies.file"):
            return _read_files([files] if isinstance(files, str) else files, self.path.parent, seen) + self.declared()
        return read_setup(self.path.parent, seen) + self.declared()

    def _command_to_lock(self) -> str | None:
        """Return the command of the tool whose own tables decide what is installed; None if pip needs no help."""
        if _names_other_packages(self.get("tool.uv.sources")) or self._has_uv_index():
            return "uv lock"
        if _names_other_packages(self.poetry_table()) or self.get("tool.poetry.source"):
            return "poetry lock"
        return "pdm export --prod -o requirements.txt" if self.get("tool.pdm.source") else None

    def _has_uv_index(self) -> bool:
        keys = {*self.get("tool.uv"), *read_toml(self.path.with_name("uv.toml"))}
        return bool(keys & {"index", "index-url", "extra-index-url", "find-links"})


def from_table(table: dict[str, Any]) -> Iterator[str]:
    """Yield the unconditional requirements in a table of Poetry or Pipenv. ^ and ~ give only a lower bound."""
    for name, value in table.items():
        entry = value if isinstance(value, dict) else {"version": value}
        version = entry.get("version")
        if isinstance(version, str) and set(entry) <= {"version", "extras", "source", "index"}:
            version = re.sub(r"^[~^](?=\d)", ">=", version)
            version = re.sub(r"^(?=\d)", "==", version)
            wanted = f"{name}[{','.join(entry['extras'])}]" if entry.get("extras") else name
            yield wanted + version if parse(wanted + version) else wanted


def _names_other_packages(names: Iterable[str]) -> bool:
    """Return True for any package but litefs_django, which the machines get from this computer."""
    return any(canonicalize_name(name) != "litefs-django" for name in names)


def _read_files(names: Iterable[str], directory: Path, seen: set[Path]) -> list[str]:
    return [line for name in names for line in read_lines(directory / name, directory, seen, [])]


def read_setup(directory: Path, seen: set[Path]) -> list[str]:
    """Return install_requires of setup.cfg or setup.py, without running the project's code."""
    parser = ConfigParser(interpolation=None)
    if (directory / "setup.cfg").is_file():
        parser.read_string(read_text(directory / "setup.cfg"), "setup.cfg")
    text = parser.get("options", "install_requires", fallback="")
    if text.startswith("file:"):
        return _read_files(map(str.strip, text.removeprefix("file:").split(",")), directory, seen)
    if text:
        extras = [parser.get("options.extras_require", name, fallback="") for name in PRODUCTION]
        return split_lines("\n".join([text, *extras]))
    try:
        return _read_setup_py(directory / "setup.py")
    except DeployError, SyntaxError, ValueError, KeyError:
        raise DeployError(
            f"The dependencies of {directory} are computed when it is built. List them in requirements.txt there, "
            'for example with "pip freeze --exclude-editable > requirements.txt".'
        ) from None


def _read_setup_py(path: Path) -> list[str]:
    """Return the requirements in the arguments of setup(). Raise ValueError or KeyError unless they are literals."""
    nodes = ast.walk(ast.parse(read_text(path)))
    arguments = {node.arg: node.value for node in nodes if isinstance(node, ast.keyword)}
    extras = ast.literal_eval(arguments.get("extras_require", "{}"))
    values = [ast.literal_eval(arguments["install_requires"])]
    values += [extras.get(name, []) for name in PRODUCTION]
    # setuptools accepts a text, or a list of lines.
    texts = [value if isinstance(value, str) else "\n".join(value) for value in values]
    return split_lines("\n".join(texts))
