"""The names that uploads have used. Plain SQL, because the app litefs_django.files may not be installed."""

import hashlib
from collections.abc import Set
from typing import Any

from litefs_django.db.used_ids.sequences import tables

DELETED = ".deleted/"  # begins the names of the empty files that mark a name as used
VERSION = "version "  # begins a mark like "version .deleted/0a1b 1799177964000000000"
FILES_TABLE = "litefs_files_mediafile"
SHARED_TABLE = "litefs_marks"  # in the database of the shared directories
WAITING_TABLE = "litefs_used_names"  # has the markers while FILES_TABLE does not exist


def marker(name: str) -> str:
    return DELETED + hashlib.sha256(str(name).encode()).hexdigest()[:32]


def version_mark(marker: str, version: int) -> str:
    """Return the mark of a shared directory that gives a name its version (files/DESIGN.md)."""
    return f"{VERSION}{marker} {version}"


def parse_version(mark: str) -> tuple[str, int]:
    """Return the arguments of `version_mark`."""
    marker, version = mark.removeprefix(VERSION).split()
    return marker, int(version)


def version_range(marker: str) -> tuple[str, str]:
    """Return two texts between which each `version_mark` of this marker is sorted."""
    return f"{VERSION}{marker} ", f"{VERSION}{marker}!"


def read(cursor: Any) -> set[str]:
    """Return the names of all files and markers."""
    names: set[str] = set()
    for table in tables(cursor) & {FILES_TABLE, WAITING_TABLE}:
        cursor.execute(f"SELECT name FROM main.{table} WHERE name IS NOT NULL")
        names.update(name for (name,) in cursor.fetchall())
    return names


def add_markers(cursor: Any, names: Set[str]) -> None:
    """Add a marker for each of these names that the database lacks."""
    markers = {name if name.startswith(DELETED) else marker(name) for name in names - read(cursor)}
    if markers:
        cursor.execute(f"CREATE TABLE IF NOT EXISTS main.{WAITING_TABLE} (name text PRIMARY KEY)")
        rows = [[name] for name in sorted(markers)]
        cursor.executemany(f"INSERT OR IGNORE INTO main.{WAITING_TABLE} VALUES (%s)", rows)
    move_waiting_markers(cursor)


def move_waiting_markers(cursor: Any) -> None:
    """Move the markers to the table of files, if it exists."""
    if tables(cursor) >= {FILES_TABLE, WAITING_TABLE}:
        cursor.execute(
            f"INSERT INTO main.{FILES_TABLE} (name, size, created) SELECT name, 0, datetime('now') "
            f"FROM main.{WAITING_TABLE} WHERE true ON CONFLICT (name) DO NOTHING"
        )
        cursor.execute(f"DROP TABLE main.{WAITING_TABLE}")
