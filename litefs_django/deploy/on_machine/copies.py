"""Plain copies of this machine's databases."""

from __future__ import annotations

import shutil
from collections.abc import Collection
from pathlib import Path

from django.core.management import call_command
from django.db import connections
from django.template.defaultfilters import filesizeformat

from litefs_django import conf, node
from litefs_django._litefs.peers.peers import peers_from_settings
from litefs_django.deploy import layout
from litefs_django.deploy.errors import DeployError

_CATCH_UP_TIMEOUT = 35.0  # seconds; after 30, a read that blocks replication is canceled


def names() -> dict[str, str]:
    """Return the file name of each alias."""
    return {database.alias: database.name for database in conf.read().databases}


def export(directory: Path, aliases: Collection[str] | None = None, *, is_checked: bool = True) -> list[str]:
    """Replace the directory by one with copies of these databases, or of all. Return those that have tables."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(mode=0o700, parents=True)
    chosen = [
        it for it in names() if (aliases is None or it in aliases) and connections[it].introspection.table_names()
    ]
    needed, free = sum(map(_size, chosen)) + layout.SPARE_SPACE, shutil.disk_usage(directory).free
    if free < needed:
        raise DeployError(
            f"A copy of the database needs {filesizeformat(needed)}, and the disk has {filesizeformat(free)} free."
        )
    for alias in chosen:
        target = directory / names()[alias]
        call_command("litefs_export", alias, target, interactive=False, verbosity=0, is_checked=is_checked)
    return chosen


def copy_for_reading(aliases: list[str] | None) -> None:
    """Make the copies for the reader. Call this when no machine writes."""
    _catch_up()
    positions = {alias: node.position(alias) for alias in names()}
    for alias in export(layout.READER_COPY, aliases, is_checked=False):
        (layout.READER_COPY / f"{names()[alias]}-pos").write_text(str(positions[alias]))


def _catch_up() -> None:
    primary, settings = node.primary(), conf.read()
    if primary is None:
        raise DeployError("There is no primary.")
    positions = peers_from_settings(settings).client(primary.name).positions()
    if not all(node.wait_for(positions.get(name), _CATCH_UP_TIMEOUT, alias) for alias, name in names().items()):
        raise DeployError(f"This node has not caught up with the primary within {_CATCH_UP_TIMEOUT:g} s.")


def sizes() -> dict[str, int]:
    """Return the bytes of each database."""
    return {alias: _size(alias) for alias in names()}


def _size(alias: str) -> int:
    with connections[alias].cursor() as cursor:
        cursor.execute("SELECT page_count * page_size FROM pragma_page_count, pragma_page_size")
        return int(cursor.fetchone()[0])
