"""The site's settings modules for development and production, which are known by their names."""

import re
import sys
from pathlib import Path

_DEVELOPMENT = "dev|devel|develop|development|local|debug"
_PRODUCTION = "prod|production|live"


def _is_named(stem: str, words: str) -> bool:
    """Return True for one of these words, also with "settings" before or after it."""
    return re.fullmatch(rf"(settings_?)?({words})(_?settings)?", stem) is not None


def is_for_development(module: str) -> bool:
    return _is_named(module.rpartition(".")[2], _DEVELOPMENT)


def modules_for(deployment: str, module: str) -> dict[str, Path]:
    """Return the settings for a deployment, or else for production, that lie beside or in `module`."""
    nearby = sorted(_modules_near(module).items())
    choices = [_PRODUCTION] if _is_named(deployment, _PRODUCTION) else [deployment, _PRODUCTION]
    for words in choices:
        if found := {name: path for name, path in nearby if _is_named(path.stem, words) and _has_settings(path)}:
            return found
    return {}


def extended_by(module: str) -> str:
    """Return the one nearby module that `module` imports with "*", if that has a whole site; or else ""."""
    nearby = _modules_near(module)
    text = nearby[module].read_text("utf-8", "replace") if module in nearby else ""
    parent = module.rpartition(".")[0]
    imported = re.findall(r"(?m)^from\s+(\S+)\s+import\s+\*", text)
    names = [f"{parent}{name}" if name.startswith(".") else name for name in imported]
    if len(names) != 1 or names[0] not in nearby:
        return ""
    assigned = re.findall(rb"(?m)^\s*([A-Z_]+)\s*[=:]", nearby[names[0]].read_bytes())
    return names[0] if {b"INSTALLED_APPS", b"DATABASES"} <= set(assigned) else ""


def _modules_near(module: str) -> dict[str, Path]:
    """Return the files beside and in `module` by their dotted names, without importing them."""
    found: dict[str, Path] = {}
    parent = module.rpartition(".")[0]
    for entry in sys.path:
        own = Path(entry, *module.split("."))
        if own.is_dir() or own.with_suffix(".py").is_file():
            for package, directory in ((parent, own.parent), (module, own)):
                found |= {f"{package}.{path.stem}".lstrip("."): path.resolve() for path in directory.glob("*.py")}
    return found


def _has_settings(path: Path) -> bool:
    return re.search(rb"(?m)^[A-Z_]+\b|import \*", path.read_bytes()) is not None


def is_complete(path: Path) -> bool:
    """Return False for a file with a part of the settings, which another file must include."""
    return re.search(rb"(?m)import\s+\*|^INSTALLED_APPS\s*=", path.read_bytes()) is not None
