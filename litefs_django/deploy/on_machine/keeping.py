"""The tasks that add a copy of the databases to this machine's store (../DESIGN.md, "Kept copies")."""

import sqlite3
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path

from django.core.management import call_command
from django.db import DatabaseError

from litefs_django.conf import site_conf
from litefs_django.data import copying
from litefs_django.db.backends.sqlite3.read_confirmation import confirmed_reads
from litefs_django.deploy.common.kept_copy import BEFORE_MIGRATION, BEFORE_RESTORE, DAILY, OF_PRODUCTION
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.on_machine import copies
from litefs_django.deploy.on_machine.copy_store import CopyStore
from litefs_django.deploy.on_machine.machine_files import read_text
from litefs_django.deploy.this_site import here
from litefs_django.directories import database
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.litefs.positions import Position
from litefs_django.litefs.transaction_files import apply_transactions, checksum_before, ltx_files, read_header
from litefs_django.litefs.wal import leave_wal_mode
from litefs_django.system.errors import LiteFSError
from litefs_django.system.formatting import as_sentence
from litefs_django.system.paths import exists


def keep_daily() -> str:
    """Copy all databases, but that of the shared directories only if it fits. Return the copy's name."""
    server = read_text(here.SERVER_STATUS)
    with _open_store() as store:
        sizes = _read_sizes()
        if sum(sizes.values()) > store.room():
            sizes.pop(database.NAME, None)
        second, txids = _export(store, sizes)
        # A deploy may have been between two migrations, or a restore between two databases.
        if exists(here.LOCK_TOKEN) or read_text(here.SERVER_STATUS) != server:
            raise DeployError("A command of litefs_deploy has run during the copy.")
        return store.add(DAILY, second, txids).name


def keep_for_staging() -> str:
    """Copy all databases, with that of the shared directories. Return the copy's name."""
    with _open_store() as store:
        return store.add(OF_PRODUCTION, *_export(store, _read_sizes())).name


def keep_before_migration() -> dict[str, object]:
    """Copy the databases in DATABASES. Return the copy's `name`, and the file names of its `databases`."""
    with _open_store() as store:
        second, txids = _export(store, _read_sizes(copies.names().values()))
        copy = store.add(BEFORE_MIGRATION, second, txids)
        return {"name": copy.name, "databases": list(copy.files)}


def advance_copy(name: str, second: int, positions: Mapping[str, str]) -> str:
    """Replace a copy by one at these later positions, which the databases had in `second`. Return its name.

    The databases may have changed since: LiteFS's transaction files have the pages.
    """
    with _open_store() as store:
        old = store.find(name)
        if old is None:
            raise DeployError(f"The copy {name} is missing.")
        ends = {file: Position.parse(positions[file]) for file in old.files}
        store.make_room(old.size)
        store.incomplete.mkdir(mode=0o700)
        store.extract(old, store.incomplete)
        for file, end in ends.items():
            path = store.incomplete / file
            path.chmod(0o600)
            if end.txid != old.files[file].txid:
                _advance(path, old.files[file].txid, end)
        return store.replace(old, second, {file: end.txid for file, end in ends.items()}).name


def _advance(path: Path, txid: int, end: Position) -> None:
    """Write the transactions from after `txid` to `end` into the copy of a database, and check it."""
    settings = site_conf.read()
    source = copying.find_database(str(settings.mount_path / path.name))
    copies.wait_for_position(end, source.alias)
    files = ltx_files(settings.data_path, path.name)
    following = files.beginning(txid + 1)
    # The copy has only confirmed transactions, which each later primary continues. So its TXID identifies it.
    begin = None if following is None else Position(txid, checksum_before(following))
    if begin is None or apply_transactions(files, path, begin, end) != end:
        raise DeployError(
            f'LiteFS no longer has the transactions since the copy. It keeps them for LITEFS["RETENTION"], '
            f"{settings.retention:g} seconds."
        )
    leave_wal_mode(path)
    with copying.open_like_site(source, path) as (cursor, schema):
        copying.check_integrity(cursor, f"The copy of {path.name}", schema)


def keep_before_restore(databases: list[str]) -> int:
    """Copy the databases with these file names. Return the copy's second."""
    with _open_store() as store:
        second, txids = _export(store, _read_sizes(databases))
        return store.add(BEFORE_RESTORE, second, txids).second


def keep_exported(second: int, databases: list[str]) -> str:
    """Keep the databases that a release which is too old has exported and checked. Return the copy's name."""
    with _open_store() as store:
        paths = [here.EXPORTED / name for name in databases]
        store.make_room(sum(path.stat().st_size for path in paths))
        store.incomplete.mkdir(mode=0o700)
        for path in paths:
            path.rename(store.incomplete / path.name)
        return store.add(BEFORE_MIGRATION, second, _with_tables(store.incomplete, dict.fromkeys(databases, 0))).name


@contextmanager
def _open_store() -> Iterator[CopyStore]:
    store = CopyStore()
    try:
        with store.locked():
            yield store
    except DeployError:  # it is a LiteFSError, too
        raise
    except (DatabaseError, LiteFSError, OSError, sqlite3.Error) as error:
        raise DeployError(as_sentence(error)) from error


def _read_sizes(names: Collection[str] | None = None) -> dict[str, int]:
    """Return the bytes of the databases with these file names, or of all."""
    copies.catch_up()  # a replica may still lack a whole database
    settings = site_conf.read()
    sizes = {}
    present = LiteFSMount(settings.mount_path, settings.run_path).database_names()
    for name in sorted(present if names is None else present.intersection(names)):
        files = ltx_files(settings.data_path, name)
        if last := files.ending(files.last):
            header = read_header(last)
            sizes[name] = header.size * header.page_size
    return sizes


def _export(store: CopyStore, sizes: Mapping[str, int]) -> tuple[int, dict[str, int]]:
    """Write checked copies of these databases into `store.incomplete`. Return their second, and the TXID of each."""
    store.make_room(sum(sizes.values()))
    store.incomplete.mkdir(mode=0o700)
    mount_path = site_conf.read().mount_path
    moments: list[float] = []
    txids: dict[str, int] = {}

    def record(moment: float | None, positions: Mapping[str, Position]) -> None:
        moments.append(caught_up_at if moment is None else moment)
        txids.update({name: position.txid for name, position in positions.items()})

    # A site may add a thousand databases, which cannot all be open at once.
    together = [name for name in sizes if name in (*copies.names().values(), database.NAME)]
    groups = [together, *([name] for name in sizes if name not in together)]
    with confirmed_reads(site_conf.databases()):
        caught_up_at = time.time()
        copies.catch_up()
        for first, *rest in filter(None, groups):
            # These are paths, because a file name could be the alias of another database.
            others = {str(mount_path / name): store.incomplete / name for name in rest}
            arguments = (mount_path / first, store.incomplete / first)
            call_command("litefs_export", *arguments, verbosity=0, others=others, record=record)
    txids = _with_tables(store.incomplete, txids)
    return int(min(moments)), txids


def _with_tables(directory: Path, txids: Mapping[str, int]) -> dict[str, int]:
    """Delete the copies without tables, which litefs_import would refuse. Return the others, or raise DeployError."""
    filled = {}
    for name, txid in txids.items():
        with closing(sqlite3.connect(f"{(directory / name).as_uri()}?immutable=1", uri=True)) as plain:
            has_tables = plain.execute("SELECT 1 FROM sqlite_master WHERE name NOT GLOB 'sqlite_*'").fetchone()
        if has_tables:
            filled[name] = txid
        else:
            (directory / name).unlink()
    if not filled:
        raise DeployError("The databases have no tables.")
    return filled
