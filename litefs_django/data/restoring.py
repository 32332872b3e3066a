"""The steps of a restore that litefs_restore, litefs_recover and `litefs_deploy restore` share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from django.core.management.base import CommandError

from litefs_django.backup.errors import NotInBackup
from litefs_django.data.moments import format_exactly, format_moment
from litefs_django.litefs.transaction_files import ltx_files, read_header
from litefs_django.system.formatting import format_size

if TYPE_CHECKING:
    from litefs_django.backup.plan import Plan


@contextmanager
def offering_moments(option: str) -> Iterator[None]:
    """Add the nearest moments that can be restored to NotInBackup. `option` is what the user types before a time."""
    try:
        yield
    except NotInBackup as error:
        nearest = {"before": error.before, "after": error.after}
        offers = [f"{option} '{format_exactly(at)}' ({side})" for side, at in nearest.items() if at is not None]
        if not offers:
            raise
        raise NotInBackup(f"{error} The nearest moments that can be restored: {' or '.join(offers)}.") from error


def describe_restored(file: str, restored: Plan, option: str) -> str:
    """Return the moment and the size of a restored database. Raise CommandError if it was deleted at that moment."""
    moment = format_moment(restored.end.time / 1000)
    if not restored.end.size:
        raise CommandError(f"{file} was deleted at {moment}. Choose an earlier time with {option}.")
    where = "the backup" if restored.is_current else f"history {restored.history.name}"
    if restored.is_newest:
        place = f", the newest in {where}"
    elif restored.is_current:
        place = ""
    else:
        place = f", in {where}"
    size = format_size(restored.end.size * restored.end.page_size)
    return f"{file} as it was after its last transaction at {moment}{place}; {size}. Its checksum is correct."


def local_page_count(data_path: Path, file: str) -> int | None:
    """Return the pages that a database has on this node: 0 after its deletion, None without any transaction.

    This reads only LiteFS's own files, so it does not create the database. Raise OSError.
    """
    files = ltx_files(data_path, file)
    last = files.ending(files.last)
    return None if last is None else read_header(last).size
