"""The settings module of one deployment, such as production or staging, and which one a command means."""

import json
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from django.conf import settings

from litefs_django.conf.validators import redacted
from litefs_django.deploy import layout, node_settings
from litefs_django.deploy.common.configuration import DeploySettings, parse_deploy_settings
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing.environment_file import readable_variables
from litefs_django.deploy.project.loading import PLACEHOLDER, LoadedSettings, Loader, base_module
from litefs_django.deploy.project.settings_modules import is_for_development
from litefs_django.system.paths import exists

PRODUCTION = "production"
_NAME = "[a-z][a-z0-9_]*"
_STRING = re.compile(r"""["']([^"'\s]+)["']""")
_ENV_FILE = re.compile(r"""^[^#\n]*["']ENV_FILE["']\]?\s*[:=]\s*["']([^"']+)["']""", re.MULTILINE)

_KEY_VARIABLE = re.compile(r"""^SECRET_KEY = os\.environ\[["'](\w+)["']\]""", re.MULTILINE)


@dataclass(frozen=True)
class SettingsFile:
    """The file litefs_settings.py, or litefs_settings_NAME.py for another deployment than production."""

    project: Path  # the directory of manage.py
    name: str  # of the deployment
    text: str = ""  # empty before the first deploy

    @classmethod
    def read(cls, project: Path, name: str) -> SettingsFile:
        path = cls(project, name).path
        try:
            return cls(project, name, path.read_text("utf-8-sig") if exists(path) else "")
        except UnicodeError:
            raise DeployError(f"{path} is not UTF-8 text. Save it with that encoding.") from None

    @property
    def path(self) -> Path:
        suffix = "" if self.name == PRODUCTION else f"_{self.name}"
        return self.project / f"{layout.SETTINGS_MODULE}{suffix}.py"

    @property
    def env_file(self) -> str:
        """ENV_FILE as the text names it. The settings may need the variables in order to load."""
        named: list[str] = _ENV_FILE.findall(self.text)
        return named[-1] if named else f".env.{self.name}"

    def others(self) -> list[SettingsFile]:
        """Return the project's other deployments."""
        prefix = f"{layout.SETTINGS_MODULE}_"
        stems = (path.stem.removeprefix(prefix) for path in self.project.glob(f"{prefix}*.py"))
        found = (self.read(self.project, name) for name in sorted({PRODUCTION, *stems} - {self.name}))
        return [file for file in found if "LITEFS_DEPLOY" in file.text]

    def load(self, checkout: Loader) -> tuple[DeploySettings, LoadedSettings]:
        """Run the file in isolation. Return its LITEFS_DEPLOY, and all its settings. Raise DeployError."""
        if base_module(self.text) == layout.SETTINGS_MODULE:
            raise DeployError(f"{self.path} imports production's machines and backup. Import the site's own settings.")
        deploy, loaded = self._load(checkout, self.env_file)
        if deploy.env_file != self.env_file:  # the file computes ENV_FILE, so it has received the wrong variables
            return self._load(checkout, deploy.env_file)
        return deploy, loaded

    def _load(self, checkout: Loader, env_file: str) -> tuple[DeploySettings, LoadedSettings]:
        variables = readable_variables(self.project / Path(env_file).expanduser())
        loaded = checkout.having(variables).load_valid_settings(self.text, env_file)
        raw = loaded.values.get("LITEFS_DEPLOY")
        if not isinstance(raw, dict) or not isinstance(loaded.values.get("LITEFS"), dict):
            raise DeployError(f"{self.path} lacks LITEFS or LITEFS_DEPLOY. Remove it, and let litefs_deploy write it.")
        if layout.SETTINGS_VERSION not in loaded.values:
            raise as_missing_call(self.path, self.text, loaded.values)
        if loaded.stand_ins and PLACEHOLDER in str(raw):
            raise DeployError(f"{self.path} needs the variables {', '.join(loaded.stand_ins)}. Add them to {env_file}.")
        deploy = parse_deploy_settings({"ENV_FILE": f".env.{self.name}", **raw})
        if list(loaded.values[layout.SETTINGS_PLACE]) != [deploy.site, deploy.port]:
            raise DeployError(f'In {self.path}, set "SITE" and "PORT" before the call of configure_machine().')
        return deploy, loaded

    def check_separate(self, deploy: DeploySettings, loaded: LoadedSettings, checkout: Loader) -> None:
        """Raise DeployError if this file, perhaps a copy, reaches the site or the data of another deployment."""
        backup = _backup_place(loaded.values["LITEFS"].get("BACKUP"))
        for other in self.others():
            try:
                theirs, their_settings = other.load(checkout)
                domains = theirs.domains
                env_file = theirs.env_file
                backups = [their_settings.values["LITEFS"].get("BACKUP")]
            except DeployError:  # this computer may lack its packages or files, so any string in it counts
                domains = backups = _STRING.findall(re.sub(r"(?m)^\s*#.*", "", other.text))
                env_file = other.env_file
            env_path = self.project / Path(env_file).expanduser()
            shared = {
                'LITEFS_DEPLOY["DOMAINS"]': not set(deploy.domains).isdisjoint(domains),
                'LITEFS_DEPLOY["ENV_FILE"]': deploy.environment_path(self.project) == env_path,
                'LITEFS["BACKUP"]': bool(backup) and backup in map(_backup_place, backups),
            }
            if names := [name for name, is_shared in shared.items() if is_shared]:
                raise DeployError(f"{self.path} shares {' and '.join(names)} with {other.path.name}. They must differ.")


def _backup_place(setting: object) -> str:
    """Return the backup's URL without options; "" if other machines do not reach it."""
    url = str(setting or "")
    return "" if url.startswith("file:") or PLACEHOLDER in url else url.partition("?")[0].rstrip("/")


def choose_deployment(project: Path, name: str | None) -> SettingsFile:
    """Return the deployment that --deployment names, or that the settings of this command stand for."""
    if name is not None and not re.fullmatch(_NAME, name):
        raise DeployError(f"--deployment {name!r} is not valid. Use lower-case letters, digits and _, like staging.")
    chosen = SettingsFile.read(project, name or PRODUCTION)
    module = settings.SETTINGS_MODULE or ""
    if not chosen.text or is_default_module(project, module):
        return chosen
    # The owner has chosen other settings than those of manage.py, and may mean another deployment with them.
    meant = [file for file in (chosen, *chosen.others()) if module in (base_module(file.text), file.path.stem)]
    if chosen in meant:
        return chosen
    if not meant and (name is not None or is_for_development(module)):
        return chosen
    if name is None and len(meant) == 1:
        return meant[0]
    raise _as_other_site(chosen)


def check_same_site(file: SettingsFile, deploy: DeploySettings) -> None:
    """Raise DeployError if the settings of this command name other domains than the deployment."""
    own = getattr(settings, "LITEFS_DEPLOY", None)
    if isinstance(own, Mapping) and set(own.get("DOMAINS", deploy.domains)).isdisjoint(deploy.domains):
        raise _as_other_site(file)


def check_variables(file: SettingsFile, loaded: LoadedSettings) -> None:
    """Raise DeployError if the settings read a variable that names another deployment, like DJANGO_ENV=staging."""
    others = {"staging", *(other.name for other in file.others())} - {file.name}
    for name in loaded.variables:
        value = os.environ.get(name, "")
        if value.lower() in others:
            raise DeployError(
                f"Cannot choose a deployment: {name}={value} does not select one. Nothing was changed.\n"
                f"Add --deployment {file.name} or --deployment {value.lower()}."
            )


def _as_other_site(file: SettingsFile) -> DeployError:
    module = settings.SETTINGS_MODULE
    return DeployError(
        f"Cannot choose a deployment: this command runs with {module}, but {file.path.name} imports "
        f"{base_module(file.text)}. Nothing was changed.\n"
        f"To act on {file.name}, use your settings for development, and add: --deployment {file.name}\n"
        f"To create another one, run: litefs_deploy DOMAIN MACHINE ... --deployment NAME --base-settings {module}"
    )


def is_default_module(project: Path, module: str) -> bool:
    """Return True if manage.py uses these settings unless --settings or a variable names others."""
    text = (project / "manage.py").read_text("utf-8", "replace")
    named = re.findall(r"""^[^#\n]*DJANGO_SETTINGS_MODULE["']\]?\s*[,=]\s*["']([\w.]+)["']""", text, re.MULTILINE)
    return set(named) == {module}


def as_missing_call(path: Path, text: str, values: Mapping[str, Any]) -> DeployError:
    """Return the error for a file with this text and these settings."""
    lines = "".join(f"\n\t    {line}" for line in _new_lines(text, values))
    return DeployError(
        f"{path} does not call configure_machine(). Keep everything up to the end of LITEFS_DEPLOY. Replace the "
        f"generated lines below it by these, and write your own settings after them:{lines}"
    )


def _new_lines(text: str, values: Mapping[str, Any]) -> Iterator[str]:
    # With another file name, the site would start with an empty database.
    names = {
        alias: Path(database["NAME"]).name
        for alias, database in values.get("DATABASES", {}).items()
        if database.get("ENGINE") == node_settings.ENGINE
    }
    yield f"from {node_settings.__name__} import configure_machine"
    yield f"configure_machine(globals(), databases={json.dumps(names, ensure_ascii=False)})"
    for variable in _KEY_VARIABLE.findall(text):
        if variable != "SECRET_KEY":
            yield f'SECRET_KEY = os.environ["{variable}"]'
    litefs = values["LITEFS"]
    if litefs.get("BIND_ADDRESS") == "::":
        yield 'LITEFS["BIND_ADDRESS"] = "::"'
    if backup := litefs.get("BACKUP"):
        yield f'LITEFS["BACKUP"] = {json.dumps(redacted(backup))}'
    if (litefs.get("ALERTS") or {}).get("MAIL_ADMINS"):
        yield 'LITEFS["ALERTS"]["MAIL_ADMINS"] = True'
