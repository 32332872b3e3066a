"""The program that keeps the files which a site has written on a machine (DESIGN.md).

Each deploy sends it along, because no release's copy can take its place (DESIGN.md). It uses only the standard library
of Python 3.9.
"""

from __future__ import annotations

from pathlib import Path

_MODULES = ("moving", "places", "directories", "uploads", "commands")  # each imports only those before it
_LOADER = """
import sys, types
for name, source in {!a}:
    module = sys.modules[name] = types.ModuleType(name)
    exec(compile(source, name, "exec"), vars(module))
module.main(*sys.argv[1:])
"""


def program() -> str:
    """Return the text for `python3 -c`."""
    here = Path(__file__).parent
    modules = []
    for name in _MODULES:
        source = (here / f"{name}.py").read_text("utf-8")
        modules.append((f"{__name__}.{name}", source))
    return _LOADER.format(modules)
