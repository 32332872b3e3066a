"""A settings module that runs the settings on stdin, prints their values and what they have read, and exits.

manage.py imports it, because that file may change the path and the variables first.
"""

from __future__ import annotations

import builtins
import json
import os
import sys
import traceback
from collections.abc import Mapping
from functools import partial
from types import FrameType, ModuleType
from typing import Any

from litefs_django.conf.plain_values import as_plain
from litefs_django.deploy import layout
from litefs_django.deploy.isolation.libraries import explaining_failure
from litefs_django.deploy.isolation.rules import Isolation

# node_settings.py reads these. They are never the reason why settings fail.
_OF_THE_MACHINES = ("LITEFS_DEPLOYED", "LITEFS_OUTDATED")


def _settings(namespace: Mapping[str, object]) -> dict[str, Any]:
    return {name: as_plain(value) for name, value in namespace.items() if name.isupper()}


def _turn_debug_off(files: list[str], frame: FrameType, event: str, argument: object) -> Any:
    """Set DEBUG to False in the modules with these files, as a function for sys.settrace()."""
    if frame.f_globals.get("__file__") not in files:
        return None
    if frame.f_globals.get("DEBUG"):
        frame.f_globals["DEBUG"] = False
    return partial(_turn_debug_off, files)


def _trace(text: str, filename: str, base: str, without_debug: list[str]) -> dict[str, Any]:
    """Run the text as a module that imports the settings `base`. Return the fields of `LoadedSettings`.

    In the modules with the files `without_debug`, DEBUG becomes false before each line.
    """
    isolation = Isolation.inherited()
    variables: list[str] = []
    opened: list[str] = []
    own: dict[str, Any] = {}
    get_variable = type(os.environ).__getitem__

    def on_variable(environ: Any, name: Any) -> str:
        if isinstance(name, str) and name not in _OF_THE_MACHINES:
            variables.append(name)
        return get_variable(environ, name)

    def on_event(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and isinstance(arguments[0], str | os.PathLike):
            opened.append(os.fsdecode(arguments[0]))

    def import_and_copy(name: str, *arguments: Any) -> object:
        """Copy the site's own values, before the following lines change them in place."""
        module = __import__(name, *arguments)
        if name == base and not own:
            own.update(_settings(vars(sys.modules[base])))
        return module

    if without_debug:
        sys.settrace(partial(_turn_debug_off, without_debug))
    # os.getenv(), os.environ.get() and the operator "in" all call this method.
    type(os.environ).__getitem__ = on_variable  # type: ignore[method-assign]
    sys.addaudithook(on_event)
    before = set(sys.modules)
    failure = None
    namespace: dict[str, Any] = {"__name__": layout.SETTINGS_MODULE, "__file__": filename}
    namespace["__builtins__"] = vars(builtins) | {"__import__": import_and_copy}
    try:
        with explaining_failure(isolation):
            exec(compile(text, filename, "exec"), namespace)
    except (Exception, SystemExit) as error:
        failure = error
    read = list(variables)  # the lines below read variables, too
    imported = [sys.modules[name] for name in set(sys.modules) - before]
    modules = [vars(module) for module in imported if type(module) is ModuleType]
    debug_by_file = {module["__file__"]: module.get("DEBUG") for module in modules if module.get("__file__")}
    return {
        "values": _settings(namespace),
        "base": own,
        "variables": read,
        "unset": [name for name in read if name not in os.environ],
        "files": [os.path.abspath(path) for path in (*opened, *debug_by_file)],
        "with_debug": [path for path, debug in debug_by_file.items() if isinstance(debug, int | str) and debug],
        "error": "".join(traceback.format_exception(failure, limit=-4, chain=False)).strip() if failure else "",
    }


_result = _trace(**json.load(sys.stdin))
sys.stdout.write(f"\n{layout.RESULT}{json.dumps(_result)}\n")
sys.stdout.flush()
os._exit(0)  # sys.exit() would wait for the threads that the settings have started
