"""A project in the checkout: the files that a release gets, and the paths that its settings name."""

import glob
import json
import os
import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from django.apps import apps

from litefs_django.conf.directories import has_only_data
from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.common.development_data import local_databases, local_uploads
from litefs_django.deploy.node_settings import shared_directories
from litefs_django.deploy.packing.import_paths import is_in_project
from litefs_django.deploy.packing.project_files import ProjectFiles
from litefs_django.deploy.project.loading import LoadedSettings
from litefs_django.deploy.project.settings_file import SettingsFile

# Settings whose paths the site only reads, or which the machines replace.
_NOT_WRITTEN = re.compile(
    "^DATABASES$|STATIC|TEMPLATE|LOCALE|FIXTURE|WEBPACK|TAILWIND|WHITENOISE|GEOIP"
    # Only as whole words: INVITE and CONTEST contain them, too.
    "|(^|_)(VITE|COMPRESS(OR)?|(LIB)?SASS|(PY|UNIT)?TEST(S|ING)?)(_|$)"
)
_CACHE_IN_FILES = re.compile(r"\.filebased\.|^diskcache\.")
# Placeholders, and the logs and cached values of runserver, which git may not ignore.
_NO_CONTENT = re.compile(r"^\.|^readme|\.log(\.[\d-]+)?$|\.djcache$", re.IGNORECASE)
_OF_JAVASCRIPT = {"node_modules", "dist", "build"}
DATABASE_EXTENSIONS = (".sqlite3", ".sqlite", ".db")
# Matches the first word of their places in the settings.
LOGS_AND_CACHES = re.compile(r"(LOG(S|GING|GER)?(FILES?|DIR|PATH)?|CACHES?|(FILE_UPLOAD_)?TE?MP)(_|\b)")
# The place of an index of Whoosh or Xapian, in the settings of django-haystack.
SEARCH_INDEX = re.compile(r'HAYSTACK_CONNECTIONS\[[^]]*\]\["PATH"\]')


@dataclass(frozen=True, kw_only=True)
class Project:
    """The checkout, as one deployment's settings see it."""

    directory: Path  # of manage.py
    root: Path  # the directory to deploy: the same, or one above it
    deployment: str
    file: str  # the name of the deployment's settings file
    deploy: DeploySettings
    loaded: LoadedSettings  # the machines' settings, loaded from the checkout
    foreign: Collection[Path] = ()  # the files with the secrets of other deployments

    @classmethod
    def of_deployment(cls, file: SettingsFile, root: Path, deploy: DeploySettings, loaded: LoadedSettings) -> Project:
        return cls(
            directory=file.project,
            root=root,
            deployment=file.name,
            file=file.path.name,
            deploy=deploy,
            loaded=loaded,
            foreign=[file.project / Path(other.env_file).expanduser() for other in file.others()],
        )

    def silences(self, code: str) -> bool:
        """Return True if the settings silence the check with this code, like "W107"."""
        return f"litefs_django.{code}" in self.loaded.values.get("SILENCED_SYSTEM_CHECKS", ())

    def has_content(self, path: Path) -> bool:
        """Return True if the release has files at or below this path, other than placeholders."""
        return path in self._release_content

    def path(self, name: str) -> Path:
        """Return the absolute path for a name in the settings, which may be relative to manage.py."""
        return Path(os.path.normpath(self.directory / name))

    def name(self, path: Path) -> str:
        """Return a path relative to manage.py."""
        return os.path.relpath(path, self.directory)

    def matches(self, pattern: str) -> list[Path]:
        """Return the paths of an entry of INCLUDE."""
        path = self.path(pattern)
        if os.path.exists(path):
            return [path]
        return [self.path(name) for name in glob.glob(pattern, root_dir=self.directory, recursive=True)]

    def keeps(self, path: Path) -> bool:
        return any(path.is_relative_to(directory) for directory in self.kept)

    def shares(self, path: Path) -> bool:
        return any(path.is_relative_to(directory) for directory in self.shared.values())

    def is_local_data(self, place: str) -> bool:
        """Return True if the setting names a log, a cache or a SQLite database, which machines cannot share."""
        databases = [named_at for _, named_at, path in self.named_paths() if path.suffix in DATABASE_EXTENSIONS]
        return place in databases or bool(LOGS_AND_CACHES.match(place))

    @cached_property
    def shared(self) -> dict[str, Path]:
        """The directories that all machines share, by name."""
        return {name: self.path(path) for name, path in shared_directories(self.loaded.values).items()}

    @property
    def kept(self) -> list[Path]:
        """The directories that outlive a release."""
        return [*map(self.path, self.deploy.directories), *self.shared.values()]

    @property
    def is_cluster(self) -> bool:
        return len(self.deploy.data_nodes) > 1

    @cached_property
    def files(self) -> ProjectFiles:
        databases = [f"{path}{end}" for path in local_databases().values() for end in ("", "-wal", "-shm", "-journal")]
        return ProjectFiles(
            self.root,
            private=[self.deploy.environment_path(self.directory), *self.foreign, *map(Path, databases)],
            uploads=local_uploads(),
            kept=self.kept,
            included=[path for pattern in self.deploy.include for path in self.matches(pattern)],
        )

    @cached_property
    def app_directories(self) -> list[Path]:
        return [Path(app.path) for app in apps.get_app_configs() if is_in_project(Path(app.path), self.root)]

    @property
    def static_directories(self) -> list[Path]:
        entries = self.loaded.values.get("STATICFILES_DIRS", ())
        named = [entry[-1] if isinstance(entry, list) else entry for entry in entries]  # or (prefix, path)
        return [*map(self.path, named), *(app / "static" for app in self.app_directories)]

    @property
    def locale_directories(self) -> list[Path]:
        named = self.loaded.values.get("LOCALE_PATHS", ())
        return [*map(self.path, named), *(app / "locale" for app in self.app_directories)]

    @property
    def template_directories(self) -> list[Path]:
        named = [name for engine in self.loaded.values.get("TEMPLATES", ()) for name in engine.get("DIRS", ())]
        of_apps = [app / kind for app in self.app_directories for kind in ("templates", "jinja2")]
        return [*map(self.path, named), *of_apps]

    def named_paths(self) -> Iterator[tuple[str, str, Path]]:
        """Yield the paths in the project that the settings name, like `LoadedSettings.texts`."""
        for name, place, text in self.loaded.texts():
            is_path = text.startswith(("/", "sqlite:///")) or self._is_always_written(place)
            if not is_path or not text.isprintable():
                continue
            path = self.path(text.removeprefix("sqlite:///"))
            if is_in_project(path, self.root):
                yield name, place, path

    def _is_always_written(self, place: str) -> bool:
        """Return True for the place of a log, a search index or a cache in files. Its path may be relative."""
        caches = self.loaded.values.get("CACHES", {})
        in_files = [alias for alias, cache in caches.items() if _CACHE_IN_FILES.search(str(cache.get("BACKEND")))]
        is_cache = place in [f'CACHES[{json.dumps(alias)}]["LOCATION"]' for alias in in_files]
        is_log = place.startswith("LOGGING[") and place.endswith('["filename"]')
        return is_cache or is_log or bool(SEARCH_INDEX.fullmatch(place))

    @cached_property
    def written_paths(self) -> dict[str, Path]:
        """The directories and SQLite files into which the site seems to write, by their place in the settings."""
        replaced = (self.loaded.values.get("MEDIA_ROOT") or "", self.loaded.base.get("STATIC_ROOT") or "")
        excluded = {*self._release_content, *map(self.path, replaced), local_uploads()}
        has_database_sessions = self.loaded.values.get("SESSION_ENGINE") == "django.contrib.sessions.backends.db"
        found = {}
        for name, place, path in self.named_paths():
            if name == "SESSION_FILE_PATH" and has_database_sessions:  # node_settings.py has replaced the engine
                continue
            parts = path.relative_to(self.root).parts
            if SEARCH_INDEX.fullmatch(place) and has_only_data(path, self.directory):
                found[place] = path  # also if git tracks an index
                continue
            if _NOT_WRITTEN.search(name) or path in excluded or _OF_JAVASCRIPT.intersection(parts):
                continue
            if written := self._written_path(path, is_log=name == "LOGGING"):
                found[place] = written
        return found

    @cached_property
    def _release_content(self) -> set[Path]:
        """The release's files, except for placeholders and output, and the directories above them."""
        content = (path for path in self.files.shipped.values() if not _NO_CONTENT.search(path.name))
        return {above for path in content for above in (path, *path.parents)}

    def _written_path(self, path: Path, *, is_log: bool) -> Path | None:
        """Return what the machines must keep for a path in the settings; None if they need not or cannot keep it."""
        is_file = not os.path.isdir(path) and (os.path.isfile(path) or "." in path.name)  # it may not exist yet
        if not is_file:
            return path
        if not is_log and path.suffix not in DATABASE_EXTENSIONS:
            return None
        if path.parent not in self._release_content:
            return path.parent
        # The file lies among the code, so its directory cannot be kept.
        return None if is_log or path in local_databases().values() else path
