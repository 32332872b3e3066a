"""Finds what a process changes in the standard library. Call `start` before any other package is imported."""

import inspect
import pkgutil
import re
import socket
import sys
import threading
import warnings
from contextlib import suppress
from importlib import import_module
from types import ModuleType
from typing import Any

# Programs, and modules that do something when they are imported.
_SKIPPED = {"__main__", "antigravity", "idlelib", "lib2to3", "test", "this", "tkinter", "turtle", "turtledemo"}
# Python adds these to a module or a class when it first needs them.
_CACHES = {"__annotations__", "__annotations_cache__", "__annotate_func__", "__slotnames__", "__warningregistry__"}
_MISSING = object()

_before: dict[str, tuple[Any, dict[str, object]]] = {}
_settings_before: dict[str, object] = {}
_audit_hooks: list[str] = []


def start() -> None:
    with warnings.catch_warnings(action="ignore"):  # of deprecated modules
        for name in sorted(sys.stdlib_module_names):
            _import_all(name)
    for name, module in list(sys.modules.items()):
        if _is_standard(name):
            _remember(name, module)
    _settings_before.update(_settings())
    sys.addaudithook(_notice_audit_hook)


def changes() -> list[str]:
    """Return the name of each attribute that was replaced, added or deleted, and of each caller that added a hook."""
    found = [name for name, value in _settings().items() if value != _settings_before[name]]
    for owner_name, (owner, old) in _before.items():
        new = dict(vars(owner))
        for name in (old.keys() | new.keys()) - _CACHES:
            value = new.get(name, _MISSING)
            previous = old.get(name, _MISSING)
            if value is not previous and not _is_own_state(owner, name, value, previous):
                found.append(f"{owner_name}.{name}")
    return sorted(found + _audit_hooks)


def _is_standard(module: str) -> bool:
    return module.partition(".")[0] in sys.stdlib_module_names


def _import_all(name: str) -> None:
    if not _SKIPPED.isdisjoint(name.split(".")):
        return
    # Some modules exist only on other systems, and fail in various ways.
    with suppress(Exception):
        module = import_module(name)
        for each in pkgutil.iter_modules(vars(module).get("__path__", []), f"{name}."):
            _import_all(each.name)


def _remember(name: str, owner: Any) -> None:
    _before[name] = owner, dict(vars(owner))
    for value in vars(owner).values():
        if isinstance(value, type):
            _before[f"{value.__module__}.{value.__qualname__}"] = value, dict(vars(value))


def _settings() -> dict[str, object]:
    """Return the hooks and defaults that no attribute shows."""
    return {
        "sys.settrace()": sys.gettrace(),
        "sys.setprofile()": sys.getprofile(),
        "sys.meta_path": list(sys.meta_path),
        "sys.path_hooks": list(sys.path_hooks),
        "socket.setdefaulttimeout()": socket.getdefaulttimeout(),
        "threading.stack_size()": threading.stack_size(),
    }


def _is_own_state(owner: Any, name: str, value: object, previous: object) -> bool:
    """Return True for a value of the standard library that a module assigns itself: a counter, or a lazy import."""
    origin = getattr(value, "__module__", None) or type(value).__module__
    if not isinstance(owner, ModuleType) or not _is_standard(origin):
        return False
    if type(previous).__name__ == "lazy_import":  # since Python 3.15
        return True
    if previous is _MISSING and "__getattr__" in vars(owner):
        return True
    try:
        source = inspect.getsource(owner)
    except OSError, TypeError:  # it is written in C
        return False
    return re.search(rf"^ +global .*\b{name}\b", source, re.MULTILINE) is not None


def _notice_audit_hook(event: str, arguments: tuple[object, ...]) -> None:
    if event == "sys.addaudithook":
        _audit_hooks.append(f"audit hook of {sys._getframe(1).f_globals['__name__']}")
