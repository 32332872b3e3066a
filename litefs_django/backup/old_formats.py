"""Fills in what the backups of the formats 2 and 3 lack, so that the other modules read one format.

A manifest of format 2 has five fields, and no checksum:

    {"version": 1, "node": "web1", "cluster": "LFSC...", "token": "...", "proved_at": 1798160400.0, "proved": 40}

Its files have zeros in the last 20 bytes of the header, as Litestream's own have. So their epoch is 0, and they belong
to history 0. The manifest of format 3 lacks only `site`. Any other missing field has the default of its dataclass.
"""

from dataclasses import replace
from typing import Any
from urllib.parse import unquote, urlsplit

from litefs_django.backup.litestream_format import SECOND, StoredHeader


def complete_manifest(values: dict[str, Any], url: str) -> dict[str, Any]:
    """Return the JSON of the manifest of the backup at `url` in the present format. Raise KeyError if it is damaged."""
    if "crc" not in values:
        if "term" in values:  # each format with epochs has checksums
            raise KeyError("crc")
        values = values | {"start": None, "end": None, "takeovers": []}
    if values.get("site") is None:
        # These formats store no added databases, so this one was in the settings of its site.
        database = unquote(urlsplit(url).path.rpartition("/")[2])
        values = values | {"site": [database]}
    return values


def complete_header(header: StoredHeader, level: int) -> StoredHeader:
    """Return the header of a file of this level, in the present format."""
    if header.epoch:
        return header
    # A file of level 0 has the transactions of one second.
    begin = header.time // SECOND * SECOND if level == 0 else header.begin
    return replace(header, begin=begin, is_begin_exact=False, has_checksum=False, is_end_recorded=False)
