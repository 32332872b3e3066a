"""Findings about settings that are meant for development, or that differ between the checkout and the release."""

from __future__ import annotations

import ast
import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from litefs_django.checks.local_data_scan import match_local_server
from litefs_django.deploy import layout, node_settings
from litefs_django.deploy.packing.import_paths import is_in_project
from litefs_django.deploy.project.loading import LoadedSettings
from litefs_django.deploy.project.project import Project
from litefs_django.deploy.project.settings_modules import is_complete, is_for_development, modules_for
from litefs_django.deploy.review import debug_lines, job_checks
from litefs_django.deploy.review.file_checks import adding
from litefs_django.deploy.review.findings import Finding, listing

_COMPARED = ("DATABASES", "STORAGES", "LITEFS", "WAGTAILDOCS_SERVE_METHOD", *node_settings.HTTPS)
# The places, as `_differences` spells them, whose values node_settings.py replaces in each deployment.
_ALWAYS = re.compile(r'DATABASES.*\["NAME"\]|STORAGES\["default"\]\["BACKEND"\]|LITEFS\["ENABLED"\]')
_LOCAL_HOST = re.compile(r"(.*\.)?localhost|127(\.\d+){3}|0\.0\.0\.0|\[?::1\]?|testserver|")
_LOCAL_URL = re.compile(r"https?://(localhost|127(\.\d+){3}|0\.0\.0\.0|\[::1\])(:\d+)?(?P<path>/.*)?")
_ONLY_ALLOWS = re.compile("ORIGIN|CORS|CSP|CONTENT_SECURITY|ALLOWED|INTERNAL_IPS")
_FOR_DEVELOPMENT = re.compile(r"(\b|_)DEV(ELOPMENT)?_?(SERVER|\b|_)", re.IGNORECASE)  # like VITE_DEV_SERVER_URL
_WITH_ASSETS = re.compile("^(STATICFILES_DIRS|TEMPLATES|LOCALE_PATHS)$|WEBPACK|VITE")
_MAY_KEEP_OLD_VALUE = re.compile("FALLBACKS|DIRS?$")  # like SECRET_KEY_FALLBACKS and STATICFILES_DIRS
_DEBUG_ONLY_LOCALLY = ("import os", 'DEBUG = "LITEFS_SECRET" not in os.environ')
_WRITABLE = (layout.STATE, "/tmp", "/var/tmp", "/dev", "/proc")  # for the site's user on a new machine


class SettingsChecks:
    """Checks `shipped`, the settings that were loaded in `copy`, the directory with the copy of the release."""

    def __init__(self, project: Project, shipped: LoadedSettings, copy: Path, environment: Mapping[str, str]) -> None:
        self._project = project
        self._shipped = shipped
        self._copy = copy
        self._environment = environment
        self._file = project.file
        self._env_file = project.deploy.env_file

    def run(self, base: str) -> Iterator[Finding]:
        """Yield all findings. `base` is the name of the site's own settings module."""
        yield from self._check_sources()
        if self._shipped.error:  # the other checks need the values
            return
        yield from self._check_outside()
        yield from self._check_module(base)
        yield from self._check_debug()
        yield from self._check_secret_key()
        yield from self._check_copies("STATIC_ROOT", "Add")
        yield from self._check_hosts(base)
        yield from self._check_replaced(base)
        yield from self._check_local_urls()
        yield from self._check_log_files()
        yield from check_local_servers(self._project, self._shipped)
        yield from job_checks.check_workers(self._project, self._shipped)
        if not self._shipped.values["LITEFS"].get("BACKUP"):
            yield Finding("W108", "The site has no backup.", f'Set LITEFS["BACKUP"] in {self._file}.')

    def _in_checkout(self, path: str) -> Path:
        return Path(path.replace(str(self._copy), str(self._project.root), 1))

    def _check_sources(self) -> Iterator[Finding]:
        """Find the files and variables of this computer that the settings read, and the machines lack."""
        project = self._project
        shipped = self._shipped
        differing = [] if shipped.error else self._differing()
        if not shipped.error and not differing:
            return
        effect = f"Without them, these settings differ: {listing(differing)}." if differing else "They may be needed."
        # A file that turns DEBUG on is for local use, so its absence is only a warning.
        has_debug_only_here = project.loaded.base.get("DEBUG") and not shipped.base.get("DEBUG", True)
        code = "W105" if has_debug_only_here else "E114"
        read = {path for path in map(Path, project.loaded.files) if is_in_project(path, project.root)}
        left_out = {path for file in read if file.is_file() for path in project.files.left_out(file)}
        dot_env = project.directory / ".env"
        if os.path.isfile(dot_env) and dot_env not in project.files.paths:
            left_out.add(dot_env)
        # A file with variables must not be shipped, so it gets other advice.
        env_files = {path for path in left_out if ".env" in path.name}
        if others := left_out - env_files:
            message = f"The settings read files that the release leaves out: {listing(map(project.name, others))}."
            hint = f"Move production's values to {self._file} and {self._env_file}, or ship the files with this line:"
            yield Finding(code, f"{message} {effect}", hint, [adding(project, "INCLUDE", others)], needs_env_file=True)
        yield from self._check_variables(read, env_files, code, effect)

    def _check_variables(self, read: set[Path], env_files: set[Path], code: str, effect: str) -> Iterator[Finding]:
        """Find variables that only this computer sets. The settings may have `read` them from the local `env_files`."""
        here = self._project.loaded
        variables = set(self._shipped.unset).intersection(here.variables)
        variables -= {"TZ", *here.unset, *here.stand_ins}  # Django sets TZ
        if variables or read & env_files:
            names = listing(variables) or f"those in {listing(map(self._project.name, env_files))}"
            message = f"The settings read variables that only this computer has: {names}. {effect}"
            lines = [f"{name}=..." for name in sorted(variables) if "DEBUG" not in name]
            hint = f"Add those that production needs to {self._env_file}."
            yield Finding(code, message, hint, lines, needs_env_file=True)

    def _differing(self) -> list[str]:
        """Return the settings whose values differ between the checkout and the release, except by their paths."""
        here = self._project.loaded.values
        shipped = self._shipped.values
        copy = _escaped(str(self._copy))
        root = _escaped(str(self._project.root))
        made_up = [_escaped(value) for value in self._shipped.stand_ins.values() if value]
        differing = []
        for name in {*here, *shipped} - {"SECRET_KEY"}:
            # As JSON, a path or a value is found at any depth.
            text = json.dumps(shipped.get(name))
            if any(value in text for value in made_up):  # the missing variable has its own refusal
                continue
            if text.replace(copy, root) != json.dumps(here.get(name)):
                differing.append(name)
        return differing

    def _check_outside(self) -> Iterator[Finding]:
        """Find assets and templates that the settings reach from the project, like BASE_DIR.parent / "frontend"."""
        project = self._project
        directory = self._copy / project.directory.relative_to(project.root)
        shipped = {place: directory / text for _, place, text in self._shipped.texts()}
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
            hint = f'Link to each from there, name the link in the settings, and add it to "INCLUDE" in {self._file}.'
            yield Finding("E111", message, hint)

    def _check_module(self, base: str) -> Iterator[Finding]:
        """Find a settings module for development that the machines would use."""
        loaded = set(map(self._in_checkout, self._shipped.files))
        modules = modules_for(self._project.deployment, base) if base else {}
        is_development = is_for_development(base) or self._shipped.base.get("DEBUG")
        if not modules and is_for_development(base):
            hint = f"Import settings for production in {self._file} instead, such as those that {base} extends."
            yield Finding("E115", f"The machines use {base}, which is for development.", hint)
        elif modules and is_development and loaded.isdisjoint(modules.values()):
            name, path = next(iter(modules.items()))
            message = f"The machines use {base}, which is for development, and not {name}."
            if is_complete(path):
                yield Finding("E115", message, f"Replace the import in {self._file} with:", [f"from {name} import *"])
            else:
                hint = f"Set the variable that selects it in {self._env_file}{self._unset_variables('ENV|MODE')}."
                yield Finding("E115", message, hint, needs_env_file=True)

    def _unset_variables(self, pattern: str) -> str:
        """Return a remark that names the matching variables that the settings have read in vain, or ""."""
        names = [name for name in self._shipped.unset if re.search(pattern, name) and "PYTHON" not in name]
        return f" (the settings read {listing(names)})" if names else ""

    def _check_debug(self) -> Iterator[Finding]:
        """Find a DEBUG that is true on the machines, or while the site's settings choose other values."""
        if self._shipped.values.get("DEBUG"):
            message = "DEBUG is true on the machines, so error pages show the code and the settings to visitors."
            yield Finding("E116", message, f"Add to {self._file}:", ["DEBUG = False"])
        paths = [Path(file) for file in self._shipped.with_debug if file.endswith(".py")]
        modules = {path: ast.parse(path.read_bytes()) for path in paths if path.is_relative_to(self._copy)}
        variable = f"with a variable in {self._env_file}{self._unset_variables('DEBUG|ENV|MODE|PROD')}"
        # If DEBUG is false in the end, another module has chosen the values for production.
        if self._shipped.base.get("DEBUG") and (places := self._places(debug_lines.sharing_the_condition(modules))):
            message = f"The condition that leaves DEBUG true on the machines also chooses other settings: {places}."
            hint = f"Select production {variable}. Or remove the condition, and set those values in {self._file}."
            yield Finding("E116", message, hint, needs_env_file=True)
        elif places := self._places(debug_lines.reading_debug(modules)):
            message = f"DEBUG is true while the site's settings load, and these lines use it: {places}."
            hint = f"Turn it off {variable}, or replace the line that sets it with:"
            yield Finding("E116", message, hint, _DEBUG_ONLY_LOCALLY, needs_env_file=True)

    def _places(self, lines: Iterable[tuple[Path, int]]) -> str:
        return listing(f"{self._project.name(self._in_checkout(str(path)))}:{line}" for path, line in lines)

    def _replaced_value(self, name: str) -> object:
        """Return the site's own value of a setting if the machines use another one, or else None."""
        own = self._shipped.base.get(name)
        return own if own and own != self._shipped.values.get(name) else None

    def _check_secret_key(self) -> Iterator[Finding]:
        """Find the site's own key in a variable or in other settings, although the machines use another one."""
        old = self._replaced_value("SECRET_KEY")
        variables = [name for name, value in self._environment.items() if value == old]
        if variables:
            message = f"The site takes its SECRET_KEY from {variables[0]}, but the machines use another key."
            lines = ["SECRET_KEY_FALLBACKS = [SECRET_KEY]", f'SECRET_KEY = os.environ["{variables[0]}"]']
            yield Finding("E117", message, f"Add to {self._file}:", lines)
        else:
            yield from self._check_copies("SECRET_KEY", "Unless data is encrypted with the old key, add")

    def _check_copies(self, name: str, advice: str) -> Iterator[Finding]:
        """Find copies of a value that the machines' settings replace. `advice` begins the hint."""
        old = self._replaced_value(name)
        texts = self._shipped.texts()
        copies = [place for setting, place, text in texts if text == old and not _MAY_KEEP_OLD_VALUE.search(setting)]
        if copies:
            message = f"The machines use another {name}, but these settings have the old value: {listing(copies)}."
            yield Finding("E117", message, f"{advice} to {self._file}:", [f"{place} = {name}" for place in copies])

    def _check_hosts(self, module: str) -> Iterator[Finding]:
        allowed = map(str, self._shipped.base.get("ALLOWED_HOSTS") or ())
        domains = self._project.deploy.domains
        if hosts := [host for host in allowed if not _LOCAL_HOST.fullmatch(host) and host.lower() not in domains]:
            message = f"The machines do not serve these entries of ALLOWED_HOSTS in {module}: {', '.join(hosts)}."
            hint = f'Add the names that visitors use to "DOMAINS" in {self._file}, without wildcards.'
            yield Finding("W117", message, hint)

    def _check_replaced(self, module: str) -> Iterator[Finding]:
        """Name the values of the site's own settings that the machines do not get. Show none: they may be secrets."""
        own = self._shipped.base
        values = self._shipped.values
        differing = [place for name in _COMPARED for place in _differences(name, own.get(name), values.get(name))]
        places = [place for place in differing if not _ALWAYS.fullmatch(place)]
        if not places:
            return
        message = f"The machines replace or lack these values of {module}: {', '.join(places)}."
        yield Finding("W117", message, f"If the machines need one, set it at the end of {self._file}.")

    def _check_local_urls(self) -> Iterator[Finding]:
        """Find URLs that lead to localhost. The fix is a variable if the settings read one of that name."""
        variables = {}
        lines = {}
        for name, place, text in self._shipped.texts():
            local = _LOCAL_URL.fullmatch(text)
            if not local or _ONLY_ALLOWS.search(name) or _FOR_DEVELOPMENT.search(place):
                continue
            path, _, _ = (local["path"] or "").partition("?")
            url = f"https://{self._project.deploy.domains[0]}{path}"
            if same := [variable for variable in self._shipped.variables if variable in (place, f"DJANGO_{place}")]:
                variables[place] = f"{same[0]}={url}"
            else:
                lines[place] = f"{place} = {json.dumps(url)}"
        if variables:
            yield replace(_as_local_urls(variables, self._env_file), needs_env_file=True)
        if lines:
            yield _as_local_urls(lines, self._file)

    def _check_log_files(self) -> Iterator[Finding]:
        """Find logs outside of the release. Django does not start if it cannot open one."""
        handlers = (self._shipped.values.get("LOGGING") or {}).get("handlers", {})
        writable = [str(directory) for directory in (self._copy.parent, *_WRITABLE)]
        for name, handler in handlers.items():
            path = Path(handler.get("filename") or "")
            if path.is_absolute() and not any(map(path.is_relative_to, writable)):
                place = f'LOGGING["handlers"][{json.dumps(name)}]'
                kept = {key: handler[key] for key in ("level", "formatter", "filters") if key in handler}
                line = f"{place} = {json.dumps({'class': 'logging.StreamHandler', **kept})}"
                message = f"{place}: the site does not start unless the user litefs-site can write to {path}."
                hint = f"To read these records with `litefs_deploy logs` instead, add to {self._file}:"
                yield Finding("E130", message, hint, [line])


def check_local_servers(project: Project, loaded: LoadedSettings) -> Iterator[Finding]:
    """Report caches and queues that expect their server on the same machine (E119, W106)."""
    places: dict[str, list[str]] = {}
    for name, place, text in loaded.texts():
        if match_local_server(text) and re.search("CACHES|CHANNEL|BROKER|CELERY|HUEY|RQ_|Q_CLUSTER", name):
            places.setdefault(_server_package(text), []).append(place)
    for package, found in places.items():
        message = f"{listing(found)}: the site expects {package} on its own machine."
        hint = "Use a server that all machines reach, or a backend that needs none."
        is_installed = package in project.deploy.packages
        if project.is_cluster:
            message += " Each machine would have its own, with other data."
            yield Finding("W106" if is_installed else "E119", message, hint)
        elif not is_installed:
            line = f'LITEFS_DEPLOY.setdefault("PACKAGES", []).append("{package}")'
            yield Finding("E119", message, f"{hint} To install it, add to {project.file}:", [line])


def _as_local_urls(lines: Mapping[str, str], file: str) -> Finding:
    """Return W120. `lines` has the line for `file` that corrects each place in the settings."""
    message = f"{listing(lines)}: the URL leads to localhost, where visitors and the machines find no server."
    return Finding("W120", message, f"If it is the site's own address, add to {file}:", list(lines.values()))


def _escaped(text: str) -> str:
    """Return the text as it appears inside a string of JSON."""
    return json.dumps(text)[1:-1]


def _server_package(address: str) -> str:
    """Return the system package of the server that this URL or address seems to name."""
    if "amqp" in address:
        return "rabbitmq-server"
    if "11211" in address:  # Memcached's default port
        return "memcached"
    return "redis-server"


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
