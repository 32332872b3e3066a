"""Findings about settings that are meant for development, or that differ between the checkout and the release."""

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path

from django.conf import settings

from litefs_django.conf import site_conf
from litefs_django.deploy import node_settings
from litefs_django.deploy.packing.import_paths import is_in_project
from litefs_django.deploy.project.loading import PLACEHOLDER
from litefs_django.deploy.project.settings_modules import is_complete, is_for_development, modules_for
from litefs_django.deploy.review.engines import as_replaced_engine, replaced_engines
from litefs_django.deploy.review.file_checks import including
from litefs_django.deploy.review.findings import Finding, listing
from litefs_django.deploy.review.registry import CopiedRelease, release_checks
from litefs_django.system.paths import exists

_COMPARED = ("DATABASES", "STORAGES", "LITEFS", "WAGTAILDOCS_SERVE_METHOD", *node_settings.HTTPS)
# The places, as `_differences` spells them, whose values node_settings.py replaces in each deployment.
_ALWAYS = re.compile(r'DATABASES.*\["NAME"\]|STORAGES\["default"\]\["BACKEND"\]|LITEFS\["ENABLED"\]')
_LOCAL_HOST = re.compile(r"(.*\.)?localhost|127(\.\d+){3}|0\.0\.0\.0|\[?::1\]?|testserver|\*|")
_OF_MISSING_VARIABLE = re.compile(rf"\b(None|{PLACEHOLDER})\b")
_WITH_ASSETS = re.compile("^(STATICFILES_DIRS|TEMPLATES|LOCALE_PATHS)$|WEBPACK|VITE")
_MAY_KEEP_OLD_VALUE = re.compile("FALLBACKS|DIRS?$")  # like SECRET_KEY_FALLBACKS and STATICFILES_DIRS
_DEBUG_ONLY_LOCALLY = ("import os", 'DEBUG = "LITEFS_SECRET" not in os.environ')


def _in_checkout(release: CopiedRelease, path: str) -> Path:
    return Path(path.replace(str(release.copy), str(release.project.root), 1))


@release_checks.register
def check_sources(release: CopiedRelease) -> Iterator[Finding]:
    """Find the files and variables of this computer that the settings read, and the machines lack."""
    project = release.project
    shipped = release.shipped
    differing = [] if shipped.error else _differing(release)
    if not shipped.error and not differing:
        return
    effect = f"Without them, these settings differ: {listing(differing)}." if differing else "They may be needed."
    # A file that turns DEBUG on is for local use, so the machines should lack it.
    if project.loaded.base.get("DEBUG") and not shipped.base.get("DEBUG", True):
        return
    read = {path for path in map(Path, project.loaded.files) if is_in_project(path, project.root)}
    left_out = {path for file in read if file.is_file() for path in project.files.left_out(file)}
    dot_env = project.directory / ".env"
    if os.path.isfile(dot_env) and dot_env not in project.files.paths:
        left_out.add(dot_env)
    # A file with variables must not be shipped, so it gets other advice.
    env_files = {path for path in left_out if ".env" in path.name}
    if others := left_out - env_files:
        message = f"The settings read files that the release leaves out: {listing(map(project.name, others))}."
        hint = f"Move production's values to {project.file} and {project.deploy.env_file}, or ship the files with:"
        yield Finding("E114", f"{message} {effect}", hint, [including(project, others)], needs_env_file=True)
    yield from _check_variables(release, read, env_files, effect)


def _check_variables(release: CopiedRelease, read: set[Path], env_files: set[Path], effect: str) -> Iterator[Finding]:
    """Find variables that only this computer sets. The settings may have `read` them from the local `env_files`."""
    here = release.project.loaded
    variables = set(release.shipped.unset).intersection(here.variables)
    variables -= {"TZ", *here.unset, *here.stand_ins}  # Django sets TZ
    if variables or read & env_files:
        names = listing(variables) or f"those in {listing(map(release.project.name, env_files))}"
        message = f"The settings read variables that only this computer has: {names}. {effect}"
        lines = [f"{name}=..." for name in sorted(variables) if "DEBUG" not in name]
        hint = f"Add those that production needs to {release.project.deploy.env_file}."
        yield Finding("E114", message, hint, lines, needs_env_file=True)


def _differing(release: CopiedRelease) -> list[str]:
    """Return the settings whose values differ between the checkout and the release, except by their paths."""
    here = release.project.loaded.values
    shipped = release.shipped.values
    copy = _escaped(str(release.copy))
    root = _escaped(str(release.project.root))
    made_up = [_escaped(value) for value in release.shipped.stand_ins.values() if value]
    differing = []
    for name in {*here, *shipped} - {"SECRET_KEY"}:
        # As JSON, a path or a value is found at any depth.
        text = json.dumps(shipped.get(name))
        if any(value in text for value in made_up):  # the missing variable has its own refusal
            continue
        if text.replace(copy, root) != json.dumps(here.get(name)):
            differing.append(name)
    return differing


@release_checks.register
def check_outside(release: CopiedRelease) -> Iterator[Finding]:
    """Find assets and templates that the settings reach from the project, like BASE_DIR.parent / "frontend"."""
    project = release.project
    if release.shipped.error:
        return
    directory = release.copy / project.directory.relative_to(project.root)
    shipped = {place: directory / text for _, place, text in release.shipped.texts()}
    outside = []
    for name, place, text in project.loaded.texts():
        if not _WITH_ASSETS.search(name):
            continue
        path = project.path(text)
        if path.is_relative_to(project.root):
            continue
        if os.path.exists(path) and not os.path.exists(shipped.get(place, path)):
            outside.append(project.name(path))
    if outside:
        message = f"The site needs {listing(outside)}, but the release has only the files in {project.root}."
        hint = f'Link to each from there, name the link in the settings, and add it to "INCLUDE" in {project.file}.'
        yield Finding("E111", message, hint)


@release_checks.register
def check_module(release: CopiedRelease) -> Iterator[Finding]:
    """Find a settings module for development that the machines would use (E115)."""
    base = release.base
    loaded = {_in_checkout(release, path) for path in release.shipped.files}
    modules = modules_for(release.project.deployment, base) if base else {}
    is_development = is_for_development(base) or release.shipped.base.get("DEBUG")
    if not modules and is_for_development(base):
        hint = f"Import settings for production in {release.project.file} instead, such as those that {base} extends."
        yield Finding("E115", f"The machines use {base}, which is for development.", hint)
    elif modules and is_development and loaded.isdisjoint(modules.values()):
        name, path = next(iter(modules.items()))
        message = f"The machines use {base}, which is for development, and not {name}."
        if is_complete(path):
            yield Finding(
                "E115", message, f"Replace the import in {release.project.file} with:", [f"from {name} import *"]
            )
        else:
            variables = _unset_variables(release, "ENV|MODE")
            hint = f"Set the variable that selects it in {release.project.deploy.env_file}{variables}."
            yield Finding("E115", message, hint, needs_env_file=True)


def _unset_variables(release: CopiedRelease, pattern: str) -> str:
    """Return a remark that names the matching variables that the settings have read in vain, or ""."""
    names = [name for name in release.shipped.unset if re.search(pattern, name) and "PYTHON" not in name]
    return f" (the settings read {listing(names)})" if names else ""


@release_checks.register
def check_debug(release: CopiedRelease) -> Iterator[Finding]:
    """Find a DEBUG that is true on the machines, or while the site's settings choose other values."""
    if release.shipped.values.get("DEBUG") and not release.shipped.error:
        message = "DEBUG is true on the machines, so error pages show the code and the settings to visitors."
        yield Finding("E116", message, f"Add to {release.project.file}:", ["DEBUG = False"])
    effects = release.debug
    env_file = release.project.deploy.env_file
    if effects.switch:
        message = f"The machines would get the values for development of these settings: {listing(effects.settings)}."
        yield Finding("E116", message, f"Select production. Add to {env_file}:", [effects.switch], needs_env_file=True)
    elif effects.settings or effects.error:
        effect = f"these differ: {listing(effects.settings)}." if effects.settings else f"they fail: {effects.error}"
        message = f"DEBUG is true while the site's settings load. Without it, {effect}"
        variables = _unset_variables(release, "DEBUG|ENV|MODE|PROD")
        hint = f"Turn it off with a variable in {env_file}{variables}, or replace the line that sets it with:"
        yield Finding("E116", message, hint, _DEBUG_ONLY_LOCALLY, needs_env_file=True)


def _replaced_value(release: CopiedRelease, name: str) -> object:
    """Return the site's own value of a setting if the machines use another one, or else None."""
    own = release.shipped.base.get(name)
    is_replaced = own and own != release.shipped.values.get(name) and not release.shipped.error
    return own if is_replaced else None


@release_checks.register
def check_secret_key(release: CopiedRelease) -> Iterator[Finding]:
    """Find the site's own key in a variable or in other settings, although the machines use another one."""
    old = _replaced_value(release, "SECRET_KEY")
    variables = [name for name, value in release.environment.items() if value == old]
    if variables:
        message = f"The site takes its SECRET_KEY from {variables[0]}, but the machines use another key."
        lines = ["SECRET_KEY_FALLBACKS = [SECRET_KEY]", f'SECRET_KEY = os.environ["{variables[0]}"]']
        yield Finding("E117", message, f"Add to {release.project.file}:", lines)
    else:
        yield from _check_copies(release, "SECRET_KEY", "Unless data is encrypted with the old key, add")


@release_checks.register
def check_static_root(release: CopiedRelease) -> Iterator[Finding]:
    """Find the site's own STATIC_ROOT in other settings (E117)."""
    return _check_copies(release, "STATIC_ROOT", "Add")


def _check_copies(release: CopiedRelease, name: str, advice: str) -> Iterator[Finding]:
    """Find copies of a value that the machines' settings replace. `advice` begins the hint."""
    old = _replaced_value(release, name)
    texts = release.shipped.texts()
    copies = [place for setting, place, text in texts if text == old and not _MAY_KEEP_OLD_VALUE.search(setting)]
    if copies:
        message = f"The machines use another {name}, but these settings have the old value: {listing(copies)}."
        yield Finding(
            "E117", message, f"{advice} to {release.project.file}:", [f"{place} = {name}" for place in copies]
        )


@release_checks.register
def check_hosts(release: CopiedRelease) -> Iterator[Finding]:
    """Warn about the site's own ALLOWED_HOSTS, which the machines replace (W117)."""
    own = release.shipped.base.get("ALLOWED_HOSTS") or ()
    entries = map(str, [own] if isinstance(own, str) else own)
    allowed = [host for host in entries if not _OF_MISSING_VARIABLE.search(host)]
    domains = release.project.deploy.domains
    if hosts := [host for host in allowed if not _LOCAL_HOST.fullmatch(host) and host.lower() not in domains]:
        message = f"The machines do not serve these entries of ALLOWED_HOSTS in {release.base}: {', '.join(hosts)}."
        hint = f'Add the names that visitors use to "DOMAINS" in {release.project.file}, without wildcards.'
        yield Finding("W117", message, hint)


@release_checks.register
def check_replaced(release: CopiedRelease) -> Iterator[Finding]:
    """Name the values of the site's own settings that the machines do not get. Show none: they may be secrets."""
    if release.shipped.error:
        return
    own = release.shipped.base
    values = release.shipped.values
    engines = [f'DATABASES[{json.dumps(alias)}]["ENGINE"]' for alias in _lost_engines(release)]  # see check_engines
    chosen = filter(own.get, _COMPARED)  # a False for HTTPS is Django's default, which suits only runserver
    differing = [place for name in chosen for place in _differences(name, own[name], values.get(name))]
    places = [place for place in differing if not _ALWAYS.fullmatch(place) and place not in engines]
    if not places:
        return
    message = f"The machines replace or lack these values of {release.base}: {', '.join(places)}."
    yield Finding("W117", message, f"If the machines need one, set it at the end of {release.project.file}.")


@release_checks.register
def check_engines(release: CopiedRelease) -> Iterator[Finding]:
    """Find an SQLite backend of the site that the machines replace (W117)."""
    by_engine: dict[str, list[str]] = {}
    for alias in _lost_engines(release):
        by_engine.setdefault(settings.DATABASES[alias]["ENGINE"], []).append(alias)
    for aliases in by_engine.values():
        yield as_replaced_engine(aliases, is_deployed=exists(release.project.directory / release.project.file))


def _lost_engines(release: CopiedRelease) -> list[str]:
    own = release.shipped.base.get("DATABASES", {})
    used = release.shipped.values.get("DATABASES", {})
    return [
        alias
        for alias in replaced_engines()
        if own.get(alias, {}).get("ENGINE") == settings.DATABASES[alias]["ENGINE"]
        if used.get(alias, {}).get("ENGINE") == site_conf.ENGINE
    ]


@release_checks.register
def check_backup(release: CopiedRelease) -> Iterator[Finding]:
    """Warn about a site without a backup (W108)."""
    if not release.project.loaded.values["LITEFS"].get("BACKUP"):
        yield Finding("W108", "The site has no backup.", f'Set LITEFS["BACKUP"] in {release.project.file}.')


def _escaped(text: str) -> str:
    """Return the text as it appears inside a string of JSON."""
    return json.dumps(text)[1:-1]


def _differences(place: str, own: object, value: object) -> Iterator[str]:
    """Yield the places in which `value` does not contain all of `own`."""
    if isinstance(own, dict) and isinstance(value, dict):
        for key, item in own.items():
            yield from _differences(f"{place}[{json.dumps(key)}]", item, value.get(key))
    elif isinstance(own, list) and isinstance(value, list):
        if any(item not in value for item in own):
            yield place
    elif own not in (value, None, "django.db.backends.sqlite3"):  # the machines always replace that ENGINE
        yield place
