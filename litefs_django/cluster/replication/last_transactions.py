"""Passes the last primary's final transactions from a replica that has them to the next primary.

Otherwise that replica would be ahead, and LiteFS would replace its whole database (DESIGN.md, "A replica is ahead").
"""

import asyncio
import json
import logging
import secrets
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from litefs_django.cluster.replication.connection import Connection
from litefs_django.ipc.readers_file import LONG_READ, ReadersFile
from litefs_django.litefs.api import LiteFSClient
from litefs_django.litefs.positions import Position, Positions, Txids, format_positions, parse_positions
from litefs_django.litefs.transaction_files import checksum_before, file_name
from litefs_django.system.errors import LiteFSApiError
from litefs_django.system.paths import exists

logger = logging.getLogger(__name__)

# Bytes. More would delay the failover for too long.
MAX_SIZE = 32 << 20
# Seconds that a replica waits for its LiteFS to store what it has received, and between two checks.
_STORE_TIMEOUT = 0.3
_PAUSE = 0.01
_SEND_TIMEOUT = 5.0  # seconds to send the files
_LOCK_TIMEOUT = LONG_READ  # seconds to wait for readers
_APPLY_TIMEOUT = 10.0  # seconds for LiteFS to apply one file
# Seconds in which LiteFS notices that a request for its lock was given up.
_LOCK_DELAY = 0.25


async def serve(
    data_path: Path, history: Callable[[], int | None], followed: Callable[[], str], peer: Connection
) -> None:
    """Answer `fetch`.

    `history` returns the number of the last grant whose history this node's databases share. After a restart of all
    nodes there is none, and the request has the grant 0. Then they compare `UnreplicatedSaver.last_followed` instead.
    """
    async with asyncio.timeout(_SEND_TIMEOUT):
        request = json.loads(await peer.reader.readuntil(b"\n"))
        positions = parse_positions(request["positions"])
        # Transactions of an earlier primary have been given up, even if nothing was written since.
        is_same_primary = request["grant"] == history()
        if request["grant"] == 0 and request.get("followed"):
            is_same_primary = request["followed"] == await asyncio.to_thread(followed)
        if is_same_primary:
            files = await asyncio.to_thread(_read_files, data_path, positions, request["txids"])
            for database, content in files:
                peer.writer.write(json.dumps([database, len(content)]).encode() + b"\n" + content)
        peer.writer.write(b"\n")
        # Wait until the other node has everything, and closes the connection.
        await peer.reader.read(1)


def _read_files(data_path: Path, positions: Positions, txids: Txids) -> list[tuple[str, bytes]]:
    found = []
    size = 0
    until = time.monotonic() + _STORE_TIMEOUT
    for database, position in positions.items():
        directory = data_path / "dbs" / database / "ltx"
        for file in _following_files(directory, position, txids.get(database, 0), until):
            size += file.stat().st_size
            if size > MAX_SIZE:
                return []
            found.append((database, file.read_bytes()))
    return found


def _following_files(directory: Path, position: Position, last: int, until: float) -> Iterator[Path]:
    """Yield the files that continue this position. Wait for those up to the TXID `last`."""
    txid = position.txid + 1
    while True:
        file = directory / file_name(txid)
        while not exists(file) and txid <= last and time.monotonic() < until:
            time.sleep(_PAUSE)
        if not exists(file):
            return
        if txid == position.txid + 1 and checksum_before(file) != position.checksum:
            # The other node has a different history.
            return
        yield file
        txid += 1


async def fetch(
    connect: Callable[[str], Awaitable[Connection]],
    litefs_url: str,
    readers_file: ReadersFile,
    followed: Callable[[], str],
    node: str,
    *,
    grant: int,
    positions: Positions,
    txids: Txids,
    timeout: float,
) -> bool:
    """Apply the transactions after `positions` that `node` has from this grant. It has announced `txids`.

    Call this only while LiteFS waits for the lease. Errors are logged: the failover is correct without this.
    Return True if LiteFS has not answered, and so may still apply a transaction.
    """
    request = {"grant": grant, "positions": format_positions(positions), "txids": txids}
    # The download may take `timeout` seconds, and applying the files as long again.
    until = time.monotonic() + 2 * timeout
    try:
        async with asyncio.timeout(timeout):
            if grant == 0:
                request["followed"] = await asyncio.to_thread(followed)
            files = await _download(await connect(node), request)
        for database in positions.keys() & files.keys():
            apply = partial(apply_files, litefs_url, readers_file, database, files[database], until)
            count = await asyncio.to_thread(apply)
            logger.info("Fetched %d missing transaction(s) of %s from %s before taking over", count, database, node)
    except (OSError, EOFError, ValueError, TypeError, LiteFSApiError) as error:
        logger.warning("Cannot fetch missing transactions from %s: %r", node, error)
        return isinstance(error, LiteFSApiError) and error.status is None
    return False


async def _download(peer: Connection, request: Mapping[str, object]) -> dict[str, list[bytes]]:
    """Return the files by database. Each follows a line with its database and size, and an empty line ends them."""
    files = defaultdict(list)
    with peer:
        peer.writer.write(json.dumps(request).encode() + b"\n")
        while True:
            line = await peer.reader.readuntil(b"\n")
            if not line.strip():
                break
            database, size = json.loads(line)
            files[database].append(await peer.reader.readexactly(size))
    return files


def apply_files(litefs_url: str, readers_file: ReadersFile, database: str, files: Sequence[bytes], until: float) -> int:
    """Apply these files, or as many as time allows, and return their number. Raise LiteFSApiError.

    Call this only while LiteFS waits for the lease.
    """
    litefs = LiteFSClient(litefs_url, _APPLY_TIMEOUT)
    lock_id = 1 + secrets.randbits(62)  # LiteFS needs a signed 64-bit number above 0
    began = time.monotonic()
    count = 0
    is_applying = False
    try:
        with readers_file.wanting_lock(_LOCK_TIMEOUT):
            LiteFSClient(litefs_url, _LOCK_TIMEOUT).lock_database(database, lock_id)
        # The wait for the readers must not use up the time.
        until += time.monotonic() - began
        while count < len(files) and time.monotonic() < until:
            is_applying = True
            litefs.apply_transaction(database, files[count])
            is_applying = False
            count += 1
    except LiteFSApiError as error:
        if error.status is not None:
            # LiteFS has answered, so it has stopped writing.
            is_applying = False
        # LiteFS may be taking the lock just now.
        time.sleep(_LOCK_DELAY)
        raise
    finally:
        # If LiteFS may still be writing, the lock has to expire instead.
        if not is_applying:
            litefs.unlock_database(database, lock_id)
    return count
