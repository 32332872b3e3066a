"""Checks of a repaired cluster without visitors."""

import sqlite3
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from litefs_django.directories.database import NAME as DIRECTORIES
from tests.faults.rounds import at_once
from tests.faults.soaking.files import FileOwner
from tests.faults.soaking.judges import Content, content_of, find_different, find_lost
from tests.faults.soaking.ledgers import TENANTS, Ledgers
from tests.support.backups import backup_status
from tests.support.node import DATABASE, Node
from tests.support.project.ledger import WrongData

_UNPACK = """
from pathlib import Path
from litefs_django.directories import copying, database, store
with database.plain_file(Path({file!r})):
    copying.write_out(store.Store("media"), Path({file!r} + ".files"))
"""


def audit(ledgers: Ledgers) -> Iterator[str]:
    """Check progress, integrity and content on each node. Failed calls are left to `find_errors`."""
    cluster = ledgers.cluster
    for database in sorted(ledgers.open):
        yield from _check_progress(ledgers, database)
        contents = dict(at_once([partial(_export, ledgers, node, database) for node in cluster.data_nodes]))
        yield from find_different(contents)
        calls = [call for call in ledgers.calls if call.database == database]
        yield from find_lost(calls, next(iter(contents.values())))
    for database in set(TENANTS) - ledgers.open:
        keeping = [node.name for node in cluster.data_nodes if node.database(database) in node.mount.iterdir()]
        # A deletion does not wait for the standby, so a failover may undo it on all nodes.
        if 0 < len(keeping) < len(cluster.data_nodes):
            yield f"partly deleted: only {keeping} have {database}"


def _check_progress(ledgers: Ledgers, database: str) -> Iterator[str]:
    """Write with each kind of connection. Then each connection of each node must see that."""
    cluster = ledgers.cluster
    writes = [ledgers.call(client, "transfer", database) for client in ledgers.clients(cluster.primary)]
    expected = writes[-1].version
    cluster.wait_equal(database)
    clients = [client for node in cluster.data_nodes for client in ledgers.clients(node)]
    for read in at_once([partial(ledgers.call, client, "read", database) for client in clients]):
        if expected and read.version and read.version != expected:
            yield f"no progress: {read}, instead of {expected}"
    at_once([partial(ledgers.call, worker, "check_integrity", database) for worker in ledgers.idle.values()])


def check_backup(ledgers: Ledgers, *, may_refuse: bool) -> None:
    """Wait until the backup has each database. If the primary may refuse to write it, act as its admin would."""
    # The others wait for the first, so only that one reports a refusal.
    for database in (DATABASE, *sorted({*ledgers.open} - {DATABASE}), DIRECTORIES):
        _wait_until_stored(ledgers, database, may_refuse=may_refuse)


def check_restore(ledgers: Ledgers) -> Iterator[str]:
    """Compare the newest state of each database in the backup with the primary's."""
    cluster = ledgers.cluster
    for database in sorted(ledgers.open):
        _wait_until_stored(ledgers, database)
        file = cluster.directory / f"restored-{database}"
        cluster.primary.succeed("litefs_restore", database, f"--output={file}")
        yield from find_different(dict([_export(ledgers, cluster.primary, database), _consume(file)]))


def check_restored_files(ledgers: Ledgers, owners: Sequence[FileOwner]) -> Iterator[str]:
    cluster = ledgers.cluster
    _wait_until_stored(ledgers, DIRECTORIES)
    file = cluster.directory / f"restored-{DIRECTORIES}"
    cluster.primary.succeed("litefs_restore", DIRECTORIES, f"--output={file}")
    cluster.primary.succeed("shell", f"--command={_UNPACK.format(file=str(file))}")
    for owner in owners:
        yield from owner.find_lost(Path(f"{file}.files"))


def _wait_until_stored(ledgers: Ledgers, database: str, *, may_refuse: bool = False) -> None:
    cluster = ledgers.cluster

    def is_stored() -> bool:
        primary = cluster.primary
        status = backup_status(primary, database)
        if may_refuse and status.needs_decision:
            print(f"   taking over the backup on {primary.name}: {status.error}", flush=True)
            primary.succeed("litefs_backups", "--take-over")
        position = primary.position(database)
        return position is not None and status.stored == position.txid

    cluster.wait_for(is_stored, lambda: f"the backup has {database}: {backup_status(cluster.primary, database)}")


def _export(ledgers: Ledgers, node: Node, database: str) -> tuple[str, Content]:
    file = ledgers.cluster.directory / f"{node.name}-{database}"
    call = ledgers.call(ledgers.busy[node], "export", database, file=str(file))
    assert not call.error, call
    return _consume(file)


def _consume(file: Path) -> tuple[str, Content]:
    """Return the name and content of a copy, and delete it."""
    try:
        return file.name, content_of(file)
    except (WrongData, sqlite3.DatabaseError) as error:
        raise AssertionError(f"{file.name} is damaged: {error}") from error
    finally:
        file.unlink()
