"""Finds the rows that migrations delete with their own code, by counting them in the rehearsal's copies.

A migration that adds as many rows to a table as it deletes goes unnoticed.
"""

import sqlite3
from collections.abc import Collection, Mapping
from contextlib import closing, suppress
from pathlib import Path

# Without views, virtual tables and the tables that store those, such as the parts of a search index.
_TABLES = "SELECT name FROM pragma_table_list WHERE schema = 'main' AND type = 'table' AND name NOT GLOB 'sqlite_*'"
_RECORDS = "django_migrations"  # also has a row for each unfinished migration


def count_rows(path: Path, ignored: Collection[str] = ()) -> dict[str, int]:
    """Return the number of rows in each table of a plain database, except in the `ignored` ones."""
    counts = {}
    with closing(sqlite3.connect(path)) as database:
        tables = {name for (name,) in database.execute(_TABLES)} - {_RECORDS, *ignored}
        for table in sorted(tables):
            quoted = table.replace('"', '""')
            # An index may need a collation that only the site registers. So may the key of a table WITHOUT ROWID.
            with suppress(sqlite3.OperationalError):
                (counts[table],) = database.execute(f'SELECT count(*) FROM "{quoted}" NOT INDEXED').fetchone()
    return counts


def describe_losses(before: Mapping[str, int], after: Mapping[str, int]) -> list[str]:
    """Return a text like "3 of 10 in shop_order" for each table that has lost rows."""
    losses = []
    for table, count in before.items():
        if table in after and after[table] < count:
            losses.append(f"{count - after[table]:,} of {count:,} in {table}")
    # A table that is gone may have been renamed, so the rows of the new tables make up for it.
    gone = {table: count for table, count in before.items() if table not in after and count}
    total = sum(gone.values())
    moved = sum(count for table, count in after.items() if table not in before)
    if moved < total:
        losses.append(f"{total - moved:,} of {total:,} in {' and '.join(gone)}")
    return losses
