"""Loads the machines' settings in an isolated process: from the checkout, or from a copy of the release."""

import json
import os
import re
import secrets
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from litefs_django.conf.plain_values import find_texts
from litefs_django.deploy import layout
from litefs_django.deploy.common.task_results import read_result
from litefs_django.deploy.errors import DeployError, MissingPackage, QueryAtImport
from litefs_django.deploy.isolation.rules import ISOLATED_PYTHON, Isolation
from litefs_django.deploy.packing.import_paths import is_in_project

PLACEHOLDER = "48151"  # for a missing variable; valid as a text, a number and a port
_TRACED_SETTINGS = "litefs_django.deploy.project.traced_settings"
_CHECK_SETTINGS = "litefs_django.deploy.project.check_settings"
# Python and its libraries need these to run on this computer.
_OF_THE_SYSTEM = re.compile(r"PATH|LANG|PYTHON(HOME|DONTWRITEBYTECODE|PYCACHEPREFIX)|(LC|LD|DYLD|NIX|CONDA)_\w+")
_SECRET_KEY = secrets.token_urlsafe(50)
_TIMEOUT = 300  # seconds
_RECENT_VARIABLES = 3  # of those that failing settings have read in vain, the last few may be the cause
_SUSPECTS = 8  # unset variables in an error
_ERROR_LINES = 200  # from the end of a failed process's output


@dataclass(frozen=True, kw_only=True)
class LoadedSettings:
    """The values of the machines' settings, and what the settings have used while they ran."""

    values: Mapping[str, Any]
    base: Mapping[str, Any]  # the values of the site's own module
    variables: Sequence[str]  # the names that the settings have read, in order
    unset: Sequence[str]  # those of them that have no value
    files: Sequence[str]  # opened or imported
    with_debug: Sequence[str]  # the imported files in which DEBUG is true
    error: str  # the end of the traceback, or ""
    stand_ins: Mapping[str, str]  # missing variables that the settings need, with made-up or local values
    online_reason: str = ""  # why the settings needed the network, if they did
    # The unset variables that the site's own code has asked for, each with its default or None.
    defaults: Mapping[str, Any] = field(default_factory=dict)

    def suspect_variables(self, error: str, place: str) -> str:
        """Return a last line for an error, with the unset variables that may be its cause; "" if there are none."""
        if not self.defaults:
            return ""
        # A site may read a hundred. Prefer those that have a word in common with the error, and those without a value.
        words = set(re.findall("[A-Z]{3,}", error.upper()))
        ranks = {name: (-len(words & set(name.split("_"))), value is not None) for name, value in self.defaults.items()}
        names = sorted(ranks, key=ranks.__getitem__)
        listed = ", ".join(names[:_SUSPECTS]) + (f" and {len(names) - _SUSPECTS} more" if names[_SUSPECTS:] else "")
        return f"\nThe settings read variables that are not set: {listed}. If the site needs one, set it in {place}."

    def has_app(self, name: str) -> bool:
        return any(entry.partition(".apps.")[0] == name for entry in self.values.get("INSTALLED_APPS", ()))

    def texts(self) -> Iterator[tuple[str, str, str]]:
        """Yield each string and path, after its setting's name and its place, like HUEY["filename"]."""
        for name, value in self.values.items():
            if not name.startswith(("LITEFS", "_")):
                yield from ((name, place, text) for place, text in find_texts(name, value))


def base_module(text: str) -> str:
    """Return the name of the site's own settings, which this module imports."""
    found = re.search(r"^from\s+([\w.]+)\s+import\s+\*", text, re.MULTILINE)
    return found[1] if found else ""


@dataclass(frozen=True)
class Loader:
    """Runs the site's manage.py in isolation, with the machines' settings. Its methods raise DeployError."""

    project: Path  # the directory of manage.py
    variables: Mapping[str, str]  # the whole environment of the process
    temporary: Path  # the only directory in which it may write
    has_online_settings: bool = False  # True lets the settings use the network while they load

    @classmethod
    def for_checkout(cls, project: Path, temporary: Path) -> Loader:
        """Return a loader for the owner's own files, with the variables and the import paths of this process."""
        path = os.pathsep.join(os.path.abspath(entry) for entry in sys.path if entry)
        return cls(project, {**os.environ, **_prepare_home(temporary), "PYTHONPATH": path}, temporary)

    @classmethod
    def for_release(
        cls, project: Path, root: Path, files: Mapping[str, Path], import_paths: Sequence[str], temporary: Path
    ) -> Loader:
        """Copy the `files` of `root` to `temporary`/site. Nothing of the checkout or the user's shell is used."""
        copy = temporary / "site"
        for name, source in files.items():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, copy / name)
        libraries = [os.path.abspath(entry) for entry in sys.path if entry and not is_in_project(Path(entry), root)]
        variables = {name: value for name, value in os.environ.items() if _OF_THE_SYSTEM.fullmatch(name)}
        variables |= _prepare_home(temporary) | {"USER": "litefs-site", "LOGNAME": "litefs-site"}
        variables["HOME"] = variables["LITEFS_OFFLINE_PATH"]
        variables["PYTHONPATH"] = os.pathsep.join([*(str(copy / path) for path in import_paths), *libraries])
        return cls(copy / project.relative_to(root), variables, temporary)

    def having(self, variables: Mapping[str, str]) -> Loader:
        """Return a loader with further variables. Their PYTHONPATH goes before this loader's."""
        paths = filter(None, [variables.get("PYTHONPATH"), self.variables["PYTHONPATH"]])
        return replace(self, variables={**self.variables, **variables, "PYTHONPATH": os.pathsep.join(paths)})

    def for_settings(self, loaded: LoadedSettings) -> Loader:
        """Return a loader with all that these settings have needed."""
        return replace(self.having(loaded.stand_ins), has_online_settings=bool(loaded.online_reason))

    def load_settings(self, text: str) -> LoadedSettings:
        """Run this text of a settings module. Make up missing variables, so that the owner learns of all at once."""
        loaded = self._load(text, {})
        while loaded.error and loaded.unset:
            further = self._load_with_guess(text, loaded)
            if further is None:
                break
            loaded = further
        return loaded

    def load_once(self, text: str, without_debug: Sequence[str] = ()) -> LoadedSettings:
        """Run the text, and make up no variable. DEBUG stays false in the modules with the files `without_debug`."""
        return self._load(text, {}, without_debug)

    def _load_with_guess(self, text: str, failed: LoadedSettings) -> LoadedSettings | None:
        """Make up one more variable. Return the result of the first guess that helps, or None."""
        for name, value in _guesses(failed):
            attempt = self._load(text, {**failed.stand_ins, name: value})
            # The settings have come further if they have asked for another variable.
            if not attempt.error or set(attempt.variables) - set(failed.variables):
                return replace(attempt, online_reason=attempt.online_reason or failed.online_reason)
        return None

    def load_valid_settings(self, text: str, env_file: str) -> LoadedSettings:
        """Like `load_settings`, but raise the error of the settings."""
        loaded = self.load_settings(text)
        if loaded.error:
            advice = loaded.suspect_variables(loaded.error, env_file)
            advice = advice or f"\nThe settings read their variables from {env_file}."
            raise as_loading_error(f"{loaded.error}{advice}")
        return loaded

    def _load(self, text: str, stand_ins: Mapping[str, str], without_debug: Sequence[str] = ()) -> LoadedSettings:
        """Run the settings offline. If they fail because they were refused a service, run them again online."""
        request = {
            "text": text,
            "filename": str(self.project / layout.SETTINGS_FILE),
            "base": base_module(text),
            "without_debug": without_debug,
        }
        loader = self.having(stand_ins)

        def load(isolation: Isolation) -> LoadedSettings:
            fields = loader._run(isolation, _TRACED_SETTINGS, ["version"], request)
            return LoadedSettings(**fields, stand_ins=stand_ins)

        offline = self._isolation()
        try:
            loaded = load(offline)
        except DeployError:  # in manage.py, which may fetch secrets, too
            if not offline.need_of_settings():
                raise
        else:
            # Settings that catch the refusal may load, but without their secrets.
            is_complete = not loaded.error and loaded.values.get("SECRET_KEY")
            if is_complete or not offline.need_of_settings():
                return loaded
        online = replace(self._isolation(), has_online_settings=True)
        return replace(load(online), online_reason=offline.need_of_settings())

    def describe(self, **arguments: object) -> tuple[dict[str, Any], list[str]]:
        """Load the whole site without LiteFS. Return the result of the task `describe`, and the reasons of refusals."""
        isolation = self._isolation()
        try:
            found = self._run(isolation, _CHECK_SETTINGS, ["litefs_deploy", "--task=describe"], arguments)
        except DeployError as error:
            if refused := [refusal.reason for refusal in isolation.refusals() if not refusal.is_in_settings]:
                raise type(error)(
                    f"{error}\nThe checks run the site in isolation, but {refused[-1]}. If that is the cause, "
                    f'skip this code if "{layout.REHEARSAL}" is in os.environ.'
                ) from error
            raise
        return found, [refusal.reason for refusal in isolation.refusals() if refusal.kind in ("service", "file")]

    def find_pending(self, **arguments: object) -> dict[str, Any]:
        return self._run(self._isolation(), _CHECK_SETTINGS, ["litefs_deploy", "--task=find_pending"], arguments)

    def _isolation(self) -> Isolation:
        directory = Path(tempfile.mkdtemp(dir=self.temporary / "home"))
        return Isolation(directory, [self.temporary], has_online_settings=self.has_online_settings)

    def _run(self, isolation: Isolation, module: str, arguments: Sequence[str], request: object) -> dict[str, Any]:
        """Run manage.py with this settings module, and with the request as JSON on stdin. Return its result."""
        try:
            ended = subprocess.run(
                [*ISOLATED_PYTHON, "manage.py", *arguments],
                cwd=self.project,
                env={**self.variables, **isolation.variables(), "DJANGO_SETTINGS_MODULE": module},
                input=json.dumps(request, default=str),
                capture_output=True,
                errors="replace",
                timeout=_TIMEOUT,
            )
        except subprocess.TimeoutExpired:
            reason = f"Timed out after {_TIMEOUT} s. Check whether the settings or an app connect to a server."
            raise as_loading_error(reason) from None
        if ended.returncode:
            lines = ended.stderr.strip().removeprefix("CommandError: ").splitlines()
            raise as_loading_error("\n".join(lines[-_ERROR_LINES:]))
        if layout.RESULT not in ended.stdout:
            raise DeployError(
                "manage.py ignores DJANGO_SETTINGS_MODULE, so the machines would use other settings. In manage.py, "
                'wsgi.py and asgi.py, write: os.environ.setdefault("DJANGO_SETTINGS_MODULE", ...)'
            )
        return dict(read_result(ended.stdout))


def as_loading_error(reason: str) -> DeployError:
    """Return the exception for a traceback of the site's process. The two usual causes get their fix."""
    failure = "The site cannot be loaded with the machines' settings"
    found = re.search(r"^.*No module named '(\w+).*", reason, re.MULTILINE)
    if found and found[1] not in sys.modules and find_spec(found[1]) is None:
        return MissingPackage(
            f"{failure}:\n{found[0]}\nThe deploy loads the site on this computer first, which lacks {found[1]!r}. "
            "Install the site's dependencies for production here, too."
        )
    if "OperationalError: no such table" in reason.rpartition("Traceback")[2]:
        return QueryAtImport(
            f"{failure}:\n{reason}\nThe site queries the database at import or in ready(). A new machine has to load "
            "it before it has any tables. Move the query into a function, like choices=lambda: ..., or a write into "
            "a receiver of post_migrate."
        )
    return DeployError(f"{failure}:\n{reason}")


def _prepare_home(temporary: Path) -> dict[str, str]:
    """Create a home directory in `temporary`. Return stand-ins for the variables that a machine sets."""
    (temporary / "home/tmp").mkdir(parents=True, exist_ok=True)
    return {
        "TMPDIR": str(temporary / "home/tmp"),
        "SECRET_KEY": _SECRET_KEY,
        "LITEFS_OFFLINE_PATH": str(temporary / "home"),
        "LITEFS_SECRET": "a placeholder for the secret of the machines",
        "LITEFS_STATIC_ROOT": str(temporary / "static"),
        "NODE": "",
    }


def _is_database_url(name: str) -> bool:
    return re.search("(DATABASE|DB)_UR[LI]$", name) is not None


def _usual_value(name: str) -> str | None:
    if _is_database_url(name):
        return "sqlite:///db.sqlite3"
    return "False" if name.endswith("DEBUG") else None


def example_value(name: str) -> str:
    """Return the value to suggest for a variable."""
    return _usual_value(name) or "..."


def _guesses(failed: LoadedSettings) -> Iterator[tuple[str, str]]:
    """Yield variables and values that may mend the error."""
    # One variable of this computer, such as DATABASE_URL, may make several others unnecessary.
    for name in failed.unset[-_RECENT_VARIABLES:]:
        if _is_database_url(name) and name in os.environ:
            yield name, os.environ[name]
    # The likely cause is the last variable that the exception names, or else the last one that was read.
    exception = failed.error.rpartition("\n")[2]
    named = [name for name in failed.unset if re.search(rf"\b{re.escape(name)}\b", exception)]
    cause = (named or failed.unset)[-1]
    for value in _stand_ins(cause):
        yield cause, value


def _stand_ins(name: str) -> Iterator[str]:
    """Yield values that the settings may accept. No server has these addresses."""
    if usual := _usual_value(name):
        yield usual
    if re.search("UR[LI]|DSN|ORIGIN", name):
        yield from (f"{scheme}://{PLACEHOLDER}.invalid/" for scheme in ("https", "redis", "smtp"))
    if "HOST" in name:
        yield f"{PLACEHOLDER}.invalid"
    yield from (PLACEHOLDER, "False", "")
