"""Lets the rows that migrations add to a new table start at 1, although that table has used ids before (DESIGN.md).

For example, a restore goes back to before the table `shop_tag`, whose last id was 50. A migration then creates the
table again, and adds one row. The values in `sqlite_sequence` are:

    step                        shop_tag   _USED + shop_tag   _NEXT + shop_tag
    after the restore           50
    `lower`                                50
    the migration adds row 1    1          50
    `restore`                   50         50                 2
    `finish`                    50

A second migration of the same run would continue with 2, and a visitor's row gets 51. A table is *marked* while it has
a row with _USED.

All cursors here take Django's placeholders.
"""

from collections.abc import Mapping
from typing import Any

from litefs_django.db.used_ids import sequences

# Each begins the name of a sequence, and is followed by the name of a table that has had only the rows of migrations.
_NEXT = "litefs next for migrations: "  # the id of their next row
_USED = "litefs used before: "  # the last id that a visitor may have seen

# The tables that did not exist when this run of migrations began, so that no running site writes to them.
_unknown_to_site: set[str] = set()


def read_used(cursor: Any) -> dict[str, int]:
    """Like `sequences.read`, but without this module's own sequences, and also right during a migration."""
    last_ids = sequences.read(cursor)
    found = {name: last for name, last in last_ids.items() if not name.startswith((_NEXT, _USED))}
    for table, used in _with_prefix(last_ids, _USED).items():
        found[table] = max(used, found.get(table, 0))
    return found


def find_new(cursor: Any) -> dict[str, int]:
    """Return the next id for each table that has had no rows, except those of migrations."""
    last_ids = sequences.read(cursor)
    return dict.fromkeys(sequences.counting_tables(cursor) - last_ids.keys(), 1) | _find_marked(last_ids)


def record_next_ids(cursor: Any, next_ids: Mapping[str, int]) -> None:
    """Record the next ids for migrations, as returned by `find_new`. Raise the sequences first."""
    last_ids = sequences.read(cursor)
    for table in next_ids.keys() & last_ids.keys():
        sequences.advance(cursor, {_NEXT + table: next_ids[table], _USED + table: last_ids[table]})


def lower(cursor: Any, *, is_atomic: bool) -> bool:
    """Before a migration, let each new table continue after the rows of migrations. Return True if there is any."""
    last_ids = sequences.read(cursor)
    if not last_ids:
        return False
    existing = sequences.tables(cursor)
    # SQLite deletes a table's sequence with the table, so only this package leaves one behind.
    missing = [name for name in last_ids if name not in existing and not name.startswith(sequences.OURS)]
    _unknown_to_site.update(missing)
    next_ids = _find_marked(last_ids) | dict.fromkeys(missing, 1)
    # These marked tables now have a row with a higher id, so they are no longer new.
    for table in _with_prefix(last_ids, _USED).keys() - next_ids.keys():
        _unmark(cursor, table)
    # Without a transaction, visitors could get the lower ids.
    lowered = [table for table in next_ids if is_atomic or table in _unknown_to_site]
    for table in lowered:
        sequences.advance(cursor, {_USED + table: last_ids.get(table, 0)})
        _delete(cursor, _NEXT + table)
        _delete(cursor, table)
        # Without a sequence, SQLite starts with 1.
        if next_ids[table] > 1:
            sequences.advance(cursor, {table: next_ids[table] - 1})
    return bool(lowered)


def restore(cursor: Any) -> None:
    """After a migration, let the tables continue after all ids that they have used."""
    last_ids = sequences.read(cursor)
    for table, used in _with_prefix(last_ids, _USED).items():
        own = last_ids.get(table, 0)
        if own < used:
            sequences.advance(cursor, {table: used, _NEXT + table: own + 1})
        elif _NEXT + table not in last_ids:  # the migration has passed all used ids
            _unmark(cursor, table)


def rename(cursor: Any, old: str, new: str) -> None:
    """Follow a table that a migration has renamed."""
    if used := sequences.read(cursor).get(_USED + old):
        sequences.advance(cursor, {_USED + new: used})
        if old in _unknown_to_site:
            _unknown_to_site.add(new)


def finish(cursor: Any) -> None:
    """After a run of migrations, unmark the tables that have received their first rows. Later ones get new ids."""
    _unknown_to_site.clear()
    restore(cursor)  # a migration without a transaction may have been interrupted
    for table, next_id in _with_prefix(sequences.read(cursor), _NEXT).items():
        if next_id > 1:
            _unmark(cursor, table)


def _find_marked(last_ids: dict[str, int]) -> dict[str, int]:
    """Return the next ids of the marked tables, except those that now have a row with a higher id."""
    found = {}
    for table, used in _with_prefix(last_ids, _USED).items():
        last = last_ids.get(table, 0)
        if last < used:  # a migration was interrupted
            found[table] = last + 1
        elif last == used and _NEXT + table in last_ids:
            found[table] = last_ids[_NEXT + table]
    return found


def _unmark(cursor: Any, table: str) -> None:
    _delete(cursor, _NEXT + table)
    _delete(cursor, _USED + table)


def _with_prefix(last_ids: dict[str, int], prefix: str) -> dict[str, int]:
    return {name.removeprefix(prefix): last for name, last in last_ids.items() if name.startswith(prefix)}


def _delete(cursor: Any, name: str) -> None:
    cursor.execute("DELETE FROM main.sqlite_sequence WHERE name = %s", [name])
