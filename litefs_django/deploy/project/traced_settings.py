"""A settings module that runs the settings on stdin, prints their values and what they have read, and exits.

manage.py imports it, because that file may change the path and the variables first.
"""

import builtins
import inspect
import json
import os
import re
import sys
import sysconfig
import traceback
from collections.abc import Iterator, Mapping
from functools import partial
from types import FrameType, ModuleType
from typing import Any

from litefs_django.conf.plain_values import as_plain
from litefs_django.deploy import layout
from litefs_django.deploy.isolation.libraries import explaining_failure
from litefs_django.deploy.isolation.rules import Isolation

# node_settings.py and this_site.py read these. They are never the reason why settings fail.
_OF_THE_MACHINES = ("LITEFS_DEPLOYED", "LITEFS_OUTDATED", "LITEFS_SITE", "LITEFS_SITE_PORT")
_STANDARD_LIBRARY = (sysconfig.get_path("stdlib"), "<frozen ")
_ENVIRON_MODULES = ("os", "collections.abc", "_collections_abc")  # with the code of os.getenv() and os.environ.get()


def _settings(namespace: Mapping[str, object]) -> dict[str, Any]:
    return {name: as_plain(value) for name, value in namespace.items() if name.isupper()}


def _turn_debug_off(files: list[str], frame: FrameType, event: str, argument: object) -> Any:
    """Set DEBUG to False in the modules with these files, as a function for sys.settrace()."""
    if frame.f_globals.get("__file__") not in files:
        return None
    if frame.f_globals.get("DEBUG"):
        frame.f_globals["DEBUG"] = False
    return partial(_turn_debug_off, files)


def _callers(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield this frame and its callers, up to the code of a module or a class."""
    while frame is not None:
        yield frame
        is_function = frame.f_code.co_flags & inspect.CO_OPTIMIZED
        frame = frame.f_back if is_function else None


def _is_of_library(frame: FrameType) -> bool:
    file = frame.f_code.co_filename
    is_installed = file.startswith(_STANDARD_LIBRARY) or "-packages/" in file
    return is_installed and "settings" not in frame.f_globals.get("__name__", "").split(".")


def _find_defaults(frame: FrameType) -> list[object] | None:
    """Return the defaults of the calls that read a variable. Return None if a library reads it for itself.

    os.environ only gets the name. But os.getenv(), the packages for settings and most sites' own functions have a
    parameter "default".
    """
    frames = list(_callers(frame))
    libraries = [it for it in frames if _is_of_library(it) and it.f_globals.get("__name__") not in _ENVIRON_MODULES]
    if frames[-1] in libraries or (libraries and not any("default" in it.f_locals for it in libraries)):
        return None
    values = [as_plain(it.f_locals.get("default")) for it in frames[:-1]]
    # `as_plain` turns a package's marker for "no default" into a text like "<NoValue>".
    return [value for value in values if value is not None and not re.fullmatch(r"<\w+>", str(value))]


def _watch_variables() -> tuple[list[str], dict[str, object]]:
    """Return the names of the variables that are read from now on, and the defaults of the missing ones. Both grow."""
    variables: list[str] = []
    defaults: dict[str, object] = {}
    get_variable = type(os.environ).__getitem__

    def on_variable(environ: Any, name: Any) -> str:
        if not isinstance(name, str) or name in _OF_THE_MACHINES:
            return get_variable(environ, name)
        variables.append(name)
        try:
            return get_variable(environ, name)
        except KeyError:
            found = _find_defaults(sys._getframe(1))
            if found is not None and defaults.get(name) is None:
                defaults[name] = found[0] if found else None
            raise

    # os.getenv(), os.environ.get() and the operator "in" all call this method.
    type(os.environ).__getitem__ = on_variable  # type: ignore[method-assign]
    return variables, defaults


def _trace(text: str, filename: str, base: str, without_debug: list[str]) -> dict[str, Any]:
    """Run the text as a module that imports the settings `base`. Return the fields of `LoadedSettings`.

    In the modules with the files `without_debug`, DEBUG becomes false before each line.
    """
    isolation = Isolation.inherited()
    opened: list[str] = []
    own: dict[str, Any] = {}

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
    variables, defaults = _watch_variables()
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
    asked = dict(defaults)
    unset = [name for name in read if name not in os.environ]
    imported = [sys.modules[name] for name in set(sys.modules) - before]
    modules = [vars(module) for module in imported if type(module) is ModuleType]
    debug_by_file = {module["__file__"]: module.get("DEBUG") for module in modules if module.get("__file__")}
    return {
        "values": _settings(namespace),
        "base": own,
        "variables": read,
        "unset": unset,
        "defaults": {name: asked[name] for name in unset if name in asked and not name.startswith("LITEFS_")},
        "files": [os.path.abspath(path) for path in (*opened, *debug_by_file)],
        "with_debug": [path for path, debug in debug_by_file.items() if isinstance(debug, int | str) and debug],
        "error": "".join(traceback.format_exception(failure, limit=-4, chain=False)).strip() if failure else "",
    }


_result = _trace(**json.load(sys.stdin))
sys.stdout.write(f"\n{layout.RESULT}{json.dumps(_result)}\n")
sys.stdout.flush()
os._exit(0)  # sys.exit() would wait for the threads that the settings have started
