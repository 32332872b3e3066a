"""The import paths of the project's own packages on this computer, such as an editable install of src/."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

from django.conf import settings


def is_in_project(path: Path, root: Path) -> bool:
    """Return True for a path in `root`, unless it belongs to a Python installation or a virtual environment there."""
    path = Path(os.path.abspath(path))
    if not path.is_relative_to(root):
        return False
    prefixes = {Path(sys.prefix), Path(sys.base_prefix)}
    below_root = [step for step in (path, *path.parents) if root in step.parents]
    return not any(step.name == "site-packages" or step in prefixes or is_environment(step) for step in below_root)


def is_environment(path: Path) -> bool:
    """Return True for the directory of a virtual environment, or of one of conda."""
    return os.path.exists(path / "pyvenv.cfg") or os.path.exists(path / "conda-meta")


def import_paths(project: Path, root: Path) -> list[str]:
    """Return the directories for PYTHONPATH, relative to `root`."""
    # Not this process's path: what manage.py or the settings append must stay behind the standard library.
    command = [sys.executable, "-P", "-c", "import json, sys; print(); print(json.dumps(sys.path))"]
    printed = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    entries = json.loads(printed.splitlines()[-1])  # Python's startup files may print, too
    found = [Path(entry).resolve() for entry in entries if os.path.isdir(entry)]
    found += _unsearched_directories()
    inside = (path for path in found if is_in_project(path, root) and path != project)
    return list(dict.fromkeys(path.relative_to(root).as_posix() for path in inside))


def _unsearched_directories() -> Iterator[Path]:
    """Yield the directory of the settings' package, and those of imported packages that are not on sys.path."""
    settings_package = (settings.SETTINGS_MODULE or "").partition(".")[0]
    searched = {Path(entry).resolve() for entry in sys.path}
    for name, module in list(sys.modules.items()):
        if "." in name or type(module) is not ModuleType:
            continue
        if file := vars(module).get("__file__"):
            package = Path(file).parent if Path(file).stem == "__init__" else Path(file).with_suffix("")
            # An import hook has found it, or the server needs it before any code of the site has run.
            if package.name == name and (package.parent.resolve() not in searched or name == settings_package):
                yield package.parent.resolve()
