"""The site as the launcher finds it: its settings for development, its directories, and the choices of its deploy."""

import json
import os
import re
import sys
from collections.abc import Mapping
from copy import deepcopy
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

from django.conf import global_settings, settings

from litefs_django.conf import site_conf
from litefs_django.conf.directories import has_only_data, is_general
from litefs_django.conf.media_root import SHARES_MEDIA_ROOT
from litefs_django.conf.plain_values import as_plain
from litefs_django.deploy import layout, node_settings
from litefs_django.deploy.common.configuration import DeploySettings, parse_deploy_settings
from litefs_django.deploy.common.development_data import local_uploads, unused_media_root
from litefs_django.deploy.common.fix import Fix
from litefs_django.deploy.common.storages import storage_directories
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.local.disks import NO_PATH, Disk, built_static
from litefs_django.deploy.local.node_description import PlaceOfUploads, run_lines
from litefs_django.deploy.local.workspace import NAMES
from litefs_django.deploy.on_machine.site_files.unshared import STATIC
from litefs_django.deploy.packing.import_paths import is_in_project
from litefs_django.deploy.project import other_platforms, upload_access
from litefs_django.deploy.project.loading import LoadedSettings, Loader
from litefs_django.deploy.project.project import Project
from litefs_django.deploy.project.settings_file import PRODUCTION, SettingsFile
from litefs_django.deploy.review.first_fix import describe, first_fix
from litefs_django.deploy.review.server_checks import DATABASE_CACHE, replace_caches
from litefs_django.system.paths import exists

_USED_KEYS = ("DIRECTORIES", "PACKAGES", "PUBLIC_UPLOADS", "SCHEDULE", "SHARED_DIRECTORIES", "WORKERS")
_NAMES_DIRECTORY = re.compile("DIR|FOLDER|LOCATION|ROOT", re.IGNORECASE)


class LocalSite:
    """Decides what the local nodes copy and share.

    The nodes run with the settings for development. They take the choices of a deploy, such as workers and shared
    directories, from litefs_settings.py. Without that file, they assume what a first deploy would write into it.
    """

    def __init__(self, directory: Path, workspace: Path) -> None:
        self.directory = directory  # that of manage.py
        self.workspace = workspace
        # The databases are here until their import. The first node prepares them, so it must write there.
        self.offline = workspace / NAMES[0] / "offline"
        self.loaded = _current_settings()
        self.deployed: Mapping[str, Any] = {}  # the values of litefs_settings.py, if it exists and loads
        self.warning = ""  # about the loading of that file
        self._file = SettingsFile.read(directory, PRODUCTION)
        if self._file.text:
            self._load_deployed()
        values = self.deployed or self.loaded.values
        deploy = deploy_settings(values.get("LITEFS_DEPLOY", {}))
        # BUILD does not run here, so one node writes these files, and the others need them.
        built = [f"{STATIC}/{name}" for name in built_static(values)]
        self.deploy = replace(deploy, shared_directories=list(dict.fromkeys([*deploy.shared_directories, *built])))
        self.assumed = Fix()  # see `assume_fixes`

    def _load_deployed(self) -> None:
        try:
            _, loaded = self._file.load(Loader.for_checkout(self.directory, self.workspace))
        except DeployError as error:
            self.warning = f"the nodes ignore {layout.SETTINGS_FILE}. {error}"
            return
        self.deployed = loaded.values
        if loaded.online_reason:
            self.warning = (
                f"{layout.SETTINGS_FILE} was loaded with the network and production's secrets, because "
                f"{loaded.online_reason}."
            )

    def assume_fixes(self, console: Console) -> None:
        """Add what a first deploy would write. Call this before the use of any cached property but `root`."""
        project = Project(
            directory=self.directory,
            root=self.root,
            deployment=PRODUCTION,
            file=layout.SETTINGS_FILE,
            deploy=self.deploy,
            loaded=self._as_deployed(),
        )
        try:
            fix = first_fix(project)
            processes = "" if self._file.text else other_platforms.quote(other_platforms.find_processes(project))
        except DeployError as error:  # git has failed, which the nodes do not need
            console.note(f"Warning: the nodes lack the settings that a first deploy would add. {error}")
            return
        if self._file.text:
            # The file has the choices. But the settings for development have their own logs and their own queue.
            fix = Fix(directories=fix.directories, settings=self._without_unused_caches(fix, project))
        if processes:
            console.note(f'The nodes run only LITEFS_DEPLOY["WORKERS"], and none of these commands:{processes}')
        if not fix.lines:
            return
        console.note(f"The nodes assume these settings, as a first deploy does:{describe(fix)}")
        if fix.schedule:
            console.note("Only the machines run SCHEDULE. To try a command here, use `litefs_local manage`.")
        self.assumed = fix
        self.deploy = replace(
            self.deploy,
            shared_directories=[*self.deploy.shared_directories, *fix.shared_directories],
            directories=[*self.deploy.directories, *fix.directories],
            workers=[*self.deploy.workers, *fix.workers],
            schedule={**self.deploy.schedule, **fix.schedule},
        )
        values = deepcopy(dict(self.loaded.values))
        run_lines(fix.settings, values)
        self.loaded = replace(self.loaded, values=json.loads(json.dumps(as_plain(values))))

    def _without_unused_caches(self, fix: Fix, project: Project) -> list[str]:
        """Return the lines of the fix. If the machines use a server as a cache, the site may need its own methods."""
        of_caches = replace_caches(project)
        backends = [cache.get("BACKEND") for cache in self.deployed.get("CACHES", {}).values()]
        if of_caches is None or DATABASE_CACHE in backends:
            return list(fix.settings)
        return [line for line in fix.settings if line not in of_caches.settings]

    def _as_deployed(self) -> LoadedSettings:
        """Return the settings for development, with the directories that the nodes share."""
        values = {**self.loaded.values, "LITEFS_DEPLOY": {"SHARED_DIRECTORIES": self.deploy.shared_directories}}
        if self.place_of_uploads == "directory":
            values |= {SHARES_MEDIA_ROOT: True, "MEDIA_ROOT": str(self.media_root)}
        return replace(self.loaded, values=values, base=self.loaded.values)

    def assume_readers(self, console: Console) -> None:
        """Decide who may read the uploads, unless the owner has. No cached property depends on this."""
        is_decided = self._file.text or "PUBLIC_UPLOADS" in self.loaded.values.get("LITEFS_DEPLOY", {})
        if not is_decided and upload_access.has_uploads():
            self.deploy = replace(self.deploy, public_uploads=upload_access.assume(console, "The nodes assume") or [])

    @cached_property
    def engines(self) -> dict[str, str]:
        """Each ENGINE that extends this app's backend, by alias. The nodes keep these."""
        return {
            alias: database["ENGINE"]
            for alias, database in (*settings.DATABASES.items(), *self.deployed.get("DATABASES", {}).items())
            if site_conf.uses_litefs(database) and database["ENGINE"] != site_conf.ENGINE
        }

    @property
    def media_root(self) -> Path:
        """The site's MEDIA_ROOT, or a new directory if that is missing or cannot be shared."""
        if settings.MEDIA_ROOT and has_only_data(Path(settings.MEDIA_ROOT).resolve(), self.directory):
            return Path(settings.MEDIA_ROOT)
        return unused_media_root(self.directory)

    @property
    def place_of_uploads(self) -> PlaceOfUploads:
        # A first deploy always shares MEDIA_ROOT. An existing file may not.
        if not self.deployed or self.deployed.get(SHARES_MEDIA_ROOT):
            return "directory"
        return "disk" if self._deployed_storage == global_settings.STORAGES["default"] else "storage"

    @property
    def signs_uploads(self) -> bool:
        """True if litefs_settings.py gives the machines SharedStorage, whatever the site's own settings name."""
        return bool(self._deployed_storage.get("BACKEND") == node_settings.SHARED_STORAGE)

    @property
    def _deployed_storage(self) -> Any:
        return self.deployed.get("STORAGES", {}).get("default", {})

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
        return {place: Path(os.path.realpath(text)) for _, place, text in self.loaded.texts() if _is_path(place, text)}

    @cached_property
    def root(self) -> Path:
        """The top of the copy: the lowest directory with manage.py and with all that the settings use of the project.

        The project is the git repository. Without one, only a setting like BASE_DIR can name a directory further up.
        """
        candidates = [self.directory, *(parent for parent in self.directory.parents if not is_general(parent))]
        repository = next((directory for directory in candidates if exists(directory / ".git")), None)
        module = sys.modules.get(settings.SETTINGS_MODULE or "")
        settings_file = Path(getattr(module, "__file__", None) or self.directory).resolve()
        used = [settings_file, *self.named_paths.values()]
        if repository is None:
            inside = [path for path in used if path in candidates]
        else:
            inside = [path for path in used if is_in_project(path, repository)]
        return Path(os.path.commonpath([self.directory, *inside]))

    @cached_property
    def storages(self) -> dict[str, Path]:
        """The directories of uploads, by the setting or the field that uses them. Raise DeployError."""
        try:
            found = storage_directories(with_thumbnails=True)
        except DeployError as error:
            # Only a traced run of the settings shows the variables that they read.
            loader = Loader.for_checkout(self.directory, self.workspace)
            traced = loader.load_once(f"from {settings.SETTINGS_MODULE} import *")
            raise DeployError(f"{error}{traced.suspect_variables(str(error), 'your shell')}") from error
        if settings.MEDIA_ROOT:
            found["MEDIA_ROOT"] = Path(settings.MEDIA_ROOT)
        return {name: path.resolve() for name, path in found.items()}

    @property
    def uploads(self) -> Path | None:
        """The directory of the default storage, if it has only uploads."""
        path = local_uploads()
        return path.resolve() if path and path.is_dir() and has_only_data(path.resolve(), self.directory) else None

    @cached_property
    def data_directories(self) -> list[Path]:
        """The directories in which the nodes can write, wherever they are, and however many files they have."""
        listed = (*self.deploy.directories, *self.deploy.shared_directories)
        paths = {*self.storages.values(), *((self.directory / name).resolve() for name in listed)}
        return [path for path in paths if has_only_data(path, self.directory)]

    @property
    def places(self) -> list[Path]:
        """The directories that each node gets a copy of."""
        places = [self.root]
        for path in sorted(self.data_directories):
            if not any(map(path.is_relative_to, places)):
                places.append(path)
        return places

    @property
    def writable(self) -> list[Path]:
        """The directories whose copies the nodes can change. The rest of the project is read-only, as a release is."""
        kept = [(self.directory / name).resolve() for name in self.deploy.directories]
        own_uploads = [self.uploads] if self.uploads and self.place_of_uploads == "disk" else []
        return [*kept, *self.shared.values(), *own_uploads, *self.places[1:]]

    @cached_property
    def disks(self) -> dict[str, Disk]:
        """The files of each node, by its name."""
        return {name: Disk(self.workspace / name, self.places) for name in NAMES}

    def check_shared(self) -> None:
        """Raise DeployError if a listed directory cannot be shared."""
        for name in self.deploy.shared_directories:
            path = (self.directory / name).resolve()
            if os.path.isfile(path) or not has_only_data(path, self.directory) or os.path.isfile(path / "__init__.py"):
                raise DeployError(
                    f'LITEFS_DEPLOY["SHARED_DIRECTORIES"]: {name!r} is not valid. Name a directory of the project that '
                    "contains no code."
                )


def _is_path(place: str, text: str) -> bool:
    """Return True if a text in the settings is an absolute path on the disk, and not that of a URL."""
    if not text.startswith("/") or text.startswith("//") or not text.isprintable() or NO_PATH.search(place):
        return False
    # Linux also has directories like /media and /home, so only the setting's name can tell.
    return "/" in text.strip("/") or _NAMES_DIRECTORY.search(place) is not None


def deploy_settings(raw: Mapping[str, Any]) -> DeploySettings:
    """Return the part of LITEFS_DEPLOY that applies to the local nodes. Raise DeployError."""
    used = {key: raw[key] for key in _USED_KEYS if key in raw}
    # DOMAINS and MACHINES are required, and the checks count the machines.
    return parse_deploy_settings({**used, "DOMAINS": ["site.localhost"], "MACHINES": {name: name for name in NAMES}})


def _current_settings() -> LoadedSettings:
    """Return the settings of this process in the form that the deploy's checks take."""
    values: dict[str, Any] = {"LITEFS": {}}
    own = vars(settings)["_wrapped"]  # it does not warn about deprecated settings
    for name in dir(own):
        if name.isupper() and own.is_overridden(name):
            # Through JSON, like the settings that a Loader reads: keys become strings.
            values[name] = json.loads(json.dumps(as_plain(getattr(own, name, None))))
    return LoadedSettings(
        values=values, base={}, variables=(), unset=(), files=(), with_debug=(), error="", stand_ins={}
    )
