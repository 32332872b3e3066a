"""Brings the database and the uploaded files of this computer to a new cluster."""

from __future__ import annotations

import sqlite3
import tarfile
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from litefs_django.deploy.cluster import Cluster
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machine import Machine
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.site import Site, local_databases, local_uploads


@dataclass(frozen=True)
class LocalData:
    databases: dict[str, Path]
    uploads: Path | None

    @classmethod
    def find(cls, site: Site) -> LocalData | None:
        """Return None if there is no database with content."""
        files = {
            alias: path
            for alias, path in local_databases().items()
            if f'DATABASES["{alias}"]["NAME"]' in site.node_settings and path.is_file() and path.stat().st_size
        }
        media = local_uploads() if site.stores_uploads else None
        return cls(files, media if media and media.is_dir() else None) if files else None

    def __str__(self) -> str:
        return " and ".join(str(path) for path in (*self.databases.values(), self.uploads) if path)

    def copy_to(self, cluster: Cluster, primary: Machine, release: Release, directory: Path, console: Console) -> None:
        """Fill the databases that are empty. `directory` is for temporary files."""
        filled = primary.task(release.id, "databases_with_tables")
        for alias, path in self.databases.items():
            if alias in filled:
                console.note(f"Skipped {path}: the cluster already has data, from its backup or an earlier deploy.")
            else:
                primary.change("import_data", release.id, alias, data=_copy(path, directory / "database"))
        if self.uploads is not None:
            with tarfile.open(directory / "uploads.tar", "w", dereference=True) as tar:
                tar.add(self.uploads.resolve(), ".")
            primary.change("import_data", release.id, data=directory / "uploads.tar")


def _copy(path: Path, target: Path) -> Path:
    """Copy a database that may be in use, with its WAL."""
    target.unlink(missing_ok=True)
    try:
        with closing(sqlite3.connect(path)) as source, closing(sqlite3.connect(target)) as copy:
            source.backup(copy)
    except sqlite3.Error as error:
        raise DeployError(f"{path} cannot be copied: {error}.") from error
    return target
