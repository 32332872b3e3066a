"""The site's settings modules for development and production, which are known by their names."""

from __future__ import annotations

import re
import sys
from pathlib import Path

_DEVELOPMENT = "dev|devel|develop|development|local|debug"
_PRODUCTION = "prod|production|live"


def _is_named(stem: str, words: str) -> bool:
    return re.fullmatch(rf"(settings_?)?({words})(_?settings)?", stem) is not None


def is_for_development(module: str) -> bool:
    return _is_named(module.rpartition(".")[2], _DEVELOPMENT)


def modules_for(deployment: str, module: str) -> dict[str, Path]:
    """Return the settings for a deployment, or else for production, that lie beside or in `module`."""
    found = sorted(_modules_near(module).items())
    choices = [_PRODUCTION] if _is_named(deployment, _PRODUCTION) else [deployment, _PRODUCTION]
    for words in choices:
        named = ((name, path) for name, path in found if _is_named(path.stem, words))
        if modules := {name: it for name, it in named if re.search(rb"(?m)^[A-Z_]+\b|import \*", it.read_bytes())}:
            return modules
    return {}


def _modules_near(module: str) -> dict[str, Path]:
    found: dict[str, Path] = {}
    for own in (Path(entry, *module.split(".")) for entry in sys.path):
        if own.is_dir() or own.with_suffix(".py").is_file():
            for package, directory in ((module.rpartition(".")[0], own.parent), (module, own)):
                found |= {f"{package}.{path.stem}".lstrip("."): path.resolve() for path in directory.glob("*.py")}
    return found


def is_complete(path: Path) -> bool:
    """Return False for a file with a part of the settings, which another file must include."""
    return re.search(rb"(?m)import\s+\*|^INSTALLED_APPS\s*=", path.read_bytes()) is not None
