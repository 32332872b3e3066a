"""Runs `SCRIPT ARGUMENTS` or `-m MODULE ARGUMENTS` as Python does, in the inherited isolation from its first line."""

import runpy
import sys
from pathlib import Path
from types import ModuleType

from litefs_django.deploy.isolation.guard import enter
from litefs_django.deploy.isolation.rules import Isolation


def _run_script(path: Path) -> None:
    """Unlike runpy, keep sys.argv[0] while __file__ is absolute. Sites test `"manage.py" in sys.argv`."""
    sys.path.insert(0, str(path.parent))
    module = ModuleType("__main__")
    module.__file__ = str(path)
    sys.modules["__main__"] = module
    exec(compile(path.read_bytes(), path, "exec", dont_inherit=True), vars(module))


if __name__ == "__main__":
    enter(Isolation.inherited())
    if sys.argv[1] == "-m":
        del sys.argv[:2]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        del sys.argv[0]
        _run_script(Path(sys.argv[0]).absolute())
