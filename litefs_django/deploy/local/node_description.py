"""The launcher's decisions, which each process of a local node reads from a variable."""

import json
import os
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Literal

from litefs_django.system.json_records import from_json

_VARIABLE = "LITEFS_LOCAL"

# The place of the default storage's files: a shared directory, each node's disk, or a storage of the site's own.
PlaceOfUploads = Literal["directory", "disk", "storage"]


def database_name(alias: str) -> str:
    return f"{alias}.sqlite3"


def run_lines(lines: Iterable[str], values: dict[str, Any]) -> None:
    """Change the values of settings by lines that are meant for the end of litefs_settings.py."""
    exec("\n".join(lines), {"os": os}, values)


@dataclass(frozen=True, kw_only=True)
class NodeDescription:
    """The values from which cluster_settings.py builds a node's settings. Paths are the real ones, not a node's."""

    module: str  # of the site's settings for development
    places: list[Path]  # the directories that each node has a copy of
    databases: list[str]  # the aliases that LiteFS replicates
    engines: dict[str, str]  # by alias, if the site's ENGINE extends this app's
    binary: str  # of LiteFS
    # These three are keys of LITEFS_DEPLOY.
    public_uploads: bool | list[str]
    directories: list[str]
    shared_directories: list[str]
    lines: list[str]  # of settings, which a first deploy would write
    uploads: str | None  # the directory of the default storage, if it has only uploads
    media_root: str
    needs_media_root: bool  # the site sets none, or one that cannot be shared
    place_of_uploads: PlaceOfUploads
    signs_uploads: bool  # the machines get SharedStorage

    def variables(self) -> dict[str, str]:
        """Return the environment variables for `inherited`."""
        return {_VARIABLE: json.dumps(asdict(self), default=str)}

    @classmethod
    def inherited(cls) -> NodeDescription:
        return from_json(cls, json.loads(os.environ[_VARIABLE]))
