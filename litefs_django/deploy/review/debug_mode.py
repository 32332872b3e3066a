"""Finds the settings that get a value for development, although the machines turn DEBUG off afterwards.

The settings load again in another mode, and the values are compared.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from litefs_django.deploy.project.loading import LoadedSettings, Loader

_NAMES_A_MODE = re.compile(r"(^|_)(ENV(IRONMENT)?|MODE|PROD(UCTION)?|DEV(ELOPMENT)?|STAGE|LIVE)(_|$)", re.IGNORECASE)
_PRODUCTION = ("production", "prod", "live", "True", "1")
_MAX_VARIABLES = 3  # of each kind; each attempt is a process


@dataclass(frozen=True, kw_only=True)
class DebugEffects:
    """The settings that would differ if DEBUG were false while the site's own settings load."""

    settings: Sequence[str] = ()
    error: str = ""  # the exception with which they would fail
    switch: str = ""  # a variable that selects production, like "ENV=production"


def find_debug_effects(loader: Loader, text: str, shipped: LoadedSettings, copy: Path) -> DebugEffects:
    """Compare `shipped`, which `loader` has loaded from `text` in the directory `copy`, with other modes."""
    files = [file for file in shipped.with_debug if Path(file).is_relative_to(copy)]
    if shipped.error or not files:
        return DebugEffects()
    # If DEBUG is false in the end, another module has chosen the values for production.
    if shipped.base.get("DEBUG") and (found := _find_switch(loader, text, shipped)):
        switch, production = found
        differing = _differing(loader, text, shipped, production)
        if chosen := [name for name in differing if not _is_switch(name, production, switch)]:
            return DebugEffects(settings=chosen, switch=switch)
    without = loader.load_once(text, without_debug=files)
    if without.error:
        return DebugEffects(error=without.error.rpartition("\n")[2])
    return DebugEffects(settings=_differing(loader, text, shipped, without))


def _find_switch(loader: Loader, text: str, shipped: LoadedSettings) -> tuple[str, LoadedSettings] | None:
    """Return a variable with a value that turns DEBUG off, and the settings with it."""
    for name, value in _guesses(shipped):
        changed = loader.having({name: value})
        # The settings for production may need further variables, which only load_settings() makes up.
        loaded = changed.load_settings(text) if _NAMES_A_MODE.search(name) else changed.load_once(text)
        if not loaded.error and not loaded.base.get("DEBUG"):
            return f"{name}={value}", loaded
    return None


def _guesses(shipped: LoadedSettings) -> Iterator[tuple[str, str]]:
    read = [name for name in dict.fromkeys(shipped.variables) if not name.startswith(("PYTHON", "LITEFS_", "_"))]
    modes = [name for name in read if _NAMES_A_MODE.search(name)]
    for name in modes[:_MAX_VARIABLES]:
        yield from ((name, value) for value in _PRODUCTION)
    # Any value may do, as for the variables by which a site recognizes its host.
    others = [name for name in read if name in shipped.unset and name not in modes]
    yield from ((name, "1") for name in others[:_MAX_VARIABLES])


def _is_switch(name: str, production: LoadedSettings, switch: str) -> bool:
    """Return True for a setting that only holds the variable."""
    variable, _, value = switch.partition("=")
    return name == variable or (production.values.get(name) == value and bool(_NAMES_A_MODE.search(name)))


def _differing(loader: Loader, text: str, shipped: LoadedSettings, other: LoadedSettings) -> list[str]:
    names = [name for name in {*shipped.values, *other.values} if shipped.values.get(name) != other.values.get(name)]
    if not names:
        return []
    again = loader.load_once(text)  # a time or a random value differs in any case
    return sorted(name for name in names if shipped.values.get(name) == again.values.get(name))
