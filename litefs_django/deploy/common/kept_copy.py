"""The description of a copy of the databases that a machine keeps (DESIGN.md, "Kept copies").

Each copy is a directory in layout.COPIES, with the databases and this manifest:

    2026-12-24T165930Z-daily/.manifest.json
    {"kind": "daily", "second": 1798131570, "files": {"db.sqlite3": {"size": 8192, "txid": 17, "sha256": "9f86..."}}}
"""

import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from datetime import UTC, datetime

from litefs_django.system.json_records import from_json

MANIFEST = ".manifest.json"  # no database's name begins with a dot

DAILY = "daily"
BEFORE_MIGRATION = "before-migration"
BEFORE_RESTORE = "before-restore"
OF_PRODUCTION = "production"  # for another deployment

NO_BACKUP = (
    "The site has no backup, so it can return only to a copy. `litefs_deploy restore` without a time lists them. For "
    'the future, set LITEFS["BACKUP"], and deploy.'
)

_NAME = re.compile(r"\d{4}-\d\d-\d\dT\d{6}Z-[a-z-]+", re.ASCII)


@dataclass(frozen=True, kw_only=True)
class CopiedFile:
    size: int  # bytes
    txid: int  # of its last transaction; 0 if that is unknown
    sha256: str


@dataclass(frozen=True, kw_only=True)
class KeptCopy:
    kind: str
    second: int  # a Unix time; the copy has each write that was saved before it
    files: Mapping[str, CopiedFile]  # by the databases' file names

    @property
    def name(self) -> str:
        """The name of its directory, which `restore` accepts."""
        return copy_name(self.kind, self.second)

    @property
    def size(self) -> int:
        return sum(file.size for file in self.files.values())

    @classmethod
    def parse(cls, text: str) -> KeptCopy | None:
        """Return the copy that a manifest describes, or None if the text is damaged."""
        try:
            copy = from_json(cls, json.loads(text))
            return copy if is_copy_name(copy.name) else None
        except ValueError, TypeError, OverflowError:
            return None

    def as_json(self) -> str:
        return json.dumps(asdict(self))


def copy_name(kind: str, second: int) -> str:
    return f"{datetime.fromtimestamp(second, UTC):%Y-%m-%dT%H%M%S}Z-{kind}"


def is_copy_name(text: str) -> bool:
    return _NAME.fullmatch(text) is not None
