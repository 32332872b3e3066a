"""The site as the launcher finds it: its settings for development, its directories, and the choices of its deploy."""

from __future__ import annotations

import json
import os
import sys
import tempfile
from collections.abc import Mapping
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

from django.conf import global_settings, settings

from litefs_django import conf
from litefs_django._litefs.config.plain_values import as_plain
from litefs_django._litefs.system.paths import exists
from litefs_django.checks.caches_sessions_uploads import further_storages, is_on_disk, local_storages
from litefs_django.checks.setups import SHARES_MEDIA_ROOT
from litefs_django.deploy import node_settings
from litefs_django.deploy.common.configuration import DeploySettings, parse_deploy_settings
from litefs_django.deploy.common.site import local_uploads, unused_media_root
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.local.disks import NO_PATH, built_static
from litefs_django.deploy.local.workspace import NAMES
from litefs_django.deploy.on_machine.site_files.unshared import STATIC
from litefs_django.deploy.packing.import_paths import is_in_project
from litefs_django.deploy.project import upload_access
from litefs_django.deploy.project.loading import LoadedSettings, Loader
from litefs_django.deploy.project.settings_file import PRODUCTION, SettingsFile


class LocalSite:
    """`directory` is that of manage.py. `loaded` has the settings of this command.

    `deployed` has those of litefs_settings.py. It is empty without that file, and after a `deployment_error`.
    """

    def __init__(self, directory: Path, temporary: Path) -> None:
        self.directory = directory
        self.loaded = _current_settings()
        self.deployed: Mapping[str, Any] = {}
        self.deployment_error = ""
        self.online_reason = ""
        file = SettingsFile.read(directory, PRODUCTION)
        if file.text:
            try:
                loaded = file.load(Loader.for_checkout(directory, temporary))[1]
            except DeployError as error:
                self.deployment_error = str(error)
            else:
                self.deployed = loaded.values
                self.online_reason = loaded.online_reason
        values = self.deployed or self.loaded.values
        self._options = values.get("LITEFS_DEPLOY", {})
        deploy = deploy_settings(self._options)
        built = [f"{STATIC}/{name}" for name in built_static(values)]
        self.deploy = replace(deploy, shared_directories=list(dict.fromkeys([*deploy.shared_directories, *built])))

    def assume_readers(self, console: Console) -> None:
        """Decide who may read the uploads, unless the owner has."""
        is_decided = self.deployed or self.deployment_error or "PUBLIC_UPLOADS" in self._options
        if not is_decided and upload_access.has_uploads():
            self.deploy = replace(self.deploy, public_uploads=upload_access.assume(console, "The nodes assume") or [])

    @cached_property
    def engines(self) -> dict[str, str]:
        """Each ENGINE that extends this app's backend, by alias. The nodes keep these."""
        databases = [*settings.DATABASES.items(), *self.deployed.get("DATABASES", {}).items()]
        return {alias: it["ENGINE"] for alias, it in databases if conf.uses_litefs(it) and it["ENGINE"] != conf.ENGINE}

    @property
    def media_root(self) -> Path:
        return Path(settings.MEDIA_ROOT) if settings.MEDIA_ROOT else unused_media_root(self.directory)

    @property
    def place_of_uploads(self) -> str:
        """The choice of litefs_settings.py, or else that of a first deploy: "directory", "disk", "database", or ""."""
        has_own_directory = self._has_only_data(self.media_root.resolve())
        if has_own_directory and self.deployed.get(SHARES_MEDIA_ROOT, not self.deployed and is_on_disk("default")):
            return "directory"
        storage = self.deployed.get("STORAGES", {}).get("default", {})
        if storage == global_settings.STORAGES["default"]:
            return "disk"
        return "database" if storage.get("BACKEND") == node_settings.STORAGE else ""

    @property
    def signs_uploads(self) -> bool:
        """True if litefs_settings.py gives the machines one of our storages, whichever the site's own settings have."""
        backend = self.deployed.get("STORAGES", {}).get("default", {}).get("BACKEND")
        return backend in (node_settings.STORAGE, node_settings.SHARED_STORAGE)

    @property
    def shared(self) -> dict[str, Path]:
        """The real directories whose copies the nodes share, by name."""
        paths = {os.path.normpath(name): self.directory / name for name in self.deploy.shared_directories}
        if self.place_of_uploads == "directory":
            paths[node_settings.MEDIA] = self.media_root
        return {name: path.resolve() for name, path in paths.items()}

    @cached_property
    def named_paths(self) -> dict[str, Path]:
        """The absolute paths in the settings, by their place there."""
        texts = {place: text for _, place, text in self.loaded.texts() if text.startswith("/") and text.isprintable()}
        return {place: Path(os.path.realpath(text)) for place, text in texts.items() if not NO_PATH.search(place)}

    @cached_property
    def root(self) -> Path:
        """The directory of manage.py, or as much of its repository as the settings use."""
        above = [self.directory, *(it for it in self.directory.parents if not _is_shared(it))]
        repository = next((it for it in above if exists(it / ".git")), None)
        module = getattr(sys.modules.get(settings.SETTINGS_MODULE or ""), "__file__", None) or self.directory
        used = [Path(module).resolve(), *self.named_paths.values()]
        if repository is None:
            inside = [it for it in used if it in above]
        else:
            inside = [it for it in used if is_in_project(it, repository)]
        return Path(os.path.commonpath([self.directory, *inside]))

    @cached_property
    def storages(self) -> dict[str, Path]:
        """The directories of uploads, by the setting or the field that uses them."""
        found = {name: it.location for name, it in (local_storages() | further_storages()).items()}
        found |= {f"thumbnails of {name}": it.location for name, it in further_storages("thumbnail_storages").items()}
        if settings.MEDIA_ROOT:
            found["MEDIA_ROOT"] = settings.MEDIA_ROOT
        return {name: Path(path).resolve() for name, path in found.items()}

    @property
    def uploads(self) -> Path | None:
        """The directory of the default storage, if it has only uploads."""
        path = local_uploads()
        return path.resolve() if path and path.is_dir() and self._has_only_data(path.resolve()) else None

    @cached_property
    def data_directories(self) -> list[Path]:
        """The directories in which the nodes can write, wherever they are, and however many files they have."""
        kept = [
            (self.directory / name).resolve() for name in (*self.deploy.directories, *self.deploy.shared_directories)
        ]
        return list(filter(self._has_only_data, {*self.storages.values(), *kept}))

    @property
    def places(self) -> list[Path]:
        """The directories that each node gets a copy of."""
        places = [self.root]
        for path in sorted(self.data_directories):
            if not any(map(path.is_relative_to, places)):
                places.append(path)
        return places

    def check_shared(self) -> None:
        """Raise DeployError if a listed directory cannot be shared."""
        for name in self.deploy.shared_directories:
            path = (self.directory / name).resolve()
            if os.path.isfile(path) or not self._has_only_data(path) or os.path.isfile(path / "__init__.py"):
                raise DeployError(
                    f'LITEFS_DEPLOY["SHARED_DIRECTORIES"]: {name!r} is not valid. Name a directory of the project that '
                    "contains no code."
                )

    def _has_only_data(self, path: Path) -> bool:
        return not self.directory.is_relative_to(path) and not _is_shared(path)


def deploy_settings(raw: Mapping[str, Any]) -> DeploySettings:
    """Return the part of LITEFS_DEPLOY that applies to the local nodes. Raise DeployError."""
    used = {
        key: raw[key]
        for key in ("DIRECTORIES", "PACKAGES", "PUBLIC_UPLOADS", "SHARED_DIRECTORIES", "WORKERS")
        if key in raw
    }
    return parse_deploy_settings({**used, "DOMAINS": ["site.localhost"], "MACHINES": {name: name for name in NAMES}})


def _is_shared(directory: Path) -> bool:
    """Return True for a directory that belongs to no single project."""
    shared = (os.path.expanduser("~"), tempfile.gettempdir(), "/tmp", "/var/tmp")
    return any(Path(each).resolve().is_relative_to(directory) for each in shared)


def _current_settings() -> LoadedSettings:
    values: dict[str, Any] = {"LITEFS": {}}
    own = vars(settings)["_wrapped"]  # it does not warn about deprecated settings
    for name in dir(own):
        if name.isupper() and own.is_overridden(name):
            # Through JSON, like the settings that a Loader reads: keys become strings.
            values[name] = json.loads(json.dumps(as_plain(getattr(own, name, None))))
    return LoadedSettings(
        values=values, base={}, variables=(), unset=(), files=(), with_debug=(), error="", stand_ins={}
    )
