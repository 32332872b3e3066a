"""The chunks that the open files of this process keep in memory.

All files share one limit, and the one that has waited longest loses its chunks first. So fast downloads read each chunk
once, and slow ones need little memory. Nothing here takes a lock, because the garbage collector also closes files.
"""

from __future__ import annotations

import math

Chunks = list[tuple[int, bytes]]  # the start and the content of each

MEGABYTE = 1 << 20
_MAX_KEPT = 24  # megabytes
_MAX_PER_QUERY = 4  # megabytes

_kept: dict[object, Chunks] = {}  # by file, the most recent last


def take(key: object) -> Chunks:
    """Remove and return the chunks of an open file."""
    return _kept.pop(key, [])


def keep(key: object, chunks: Chunks) -> None:
    _kept[key] = chunks
    megabytes = 0
    for other, kept in reversed(_kept.copy().items()):
        megabytes += _count_megabytes(kept)
        if megabytes > _MAX_KEPT:
            take(other)


def _count_megabytes(chunks: Chunks) -> int:
    """Round up, which also limits the number of small files."""
    first_start, _ = chunks[0]
    last_start, last_content = chunks[-1]
    return math.ceil((last_start + len(last_content) - first_start) / MEGABYTE)


def megabytes_per_query() -> int:
    """Return a file's share of the limit, so that many downloads do not displace each other's chunks."""
    return max(1, min(_MAX_PER_QUERY, _MAX_KEPT // (len(_kept) + 1)))
