"""The node file: shared memory through which the supervisor informs this machine's database connections.

The file is in RUN_PATH. The supervisor and the lease process write it, and connections map it. A new supervisor
replaces it with a new file. It has these words (shared_words.py):

    0  format              FORMAT; readers reject any other
    1  heartbeat           time of the supervisor's last heartbeat
    2  mount generation    grows with each mount of LiteFS; odd while LiteFS is down
    3  lease deadline      LiteFS may acknowledge writes until then; 0 without a lease
    4  lease heartbeat     time of the lease process's last heartbeat
    5  lease holder        `name_digest` of the node that holds the lease, or 0
    6  LiteFS's address    IPv4 address and port of its HTTP API, which change with each start, or 0
    7  stopping            1 from the beginning of a planned stop, and 2 once its server must end
    8  voting              1 once this node votes, or if it is alone or not a member; 2 is added while its role as the
                           primary has to be confirmed
    9  waiting since       time since which LiteFS has been waiting for readers, NOT_WAITING, or 0 if unknown
    10 history             number of the last grant whose history the databases share; 0 if unknown
    11 role changes        grows with each change of LiteFS's role; odd while it is the primary
    12 stalled             1 while this replica applies none of the primary's transactions
    13 no primary since    time since which this node has known of no primary, or 0

Times are CLOCK_BOOTTIME in ns. The lease process writes words 3 to 5 and 8 to 10, and the deadline before LiteFS gets
the lease.
"""

import hashlib
import os
import time
from functools import lru_cache, partial
from ipaddress import IPv4Address
from pathlib import Path

from litefs_django.ipc.shared_words import map_words, private_words, write_words
from litefs_django.system.errors import OTHER_SUPERVISOR

NAME = "node"
FORMAT = 0x4C46_444A_000B_0000  # "LFDJ", version 11
HEARTBEAT = 0.25  # seconds between heartbeats
LEASE_HEARTBEAT = 0.15  # seconds
STALE_NS = 1_000_000_000  # age of a heartbeat that counts as missing
NOT_WAITING = 1  # "waiting since" if LiteFS is not waiting
# An environment variable of --on-primary commands. Its value changes whenever the supervisor has stopped them.
RUN_ID_VARIABLE = "LITEFS_DJANGO_RUN_ID"

ACCESS_HINT = (
    "Use the user that runs litefs_run. If the application needs another user, set "
    'LITEFS["ALLOW_OTHER"] to True, and run litefs_run with that user\'s group.'
)

_WORD_COUNT = 14

# The index of each word.
_FORMAT = 0
_BEAT = 1
_GENERATION = 2
_DEADLINE = 3
_LEASE_BEAT = 4
_HOLDER = 5
_ADDRESS = 6
_STOPPING = 7
_VOTING = 8
_WAITING = 9
_HISTORY = 10
_ROLE_CHANGES = 11
_STALLED = 12
_NO_PRIMARY = 13

_SERVER_ENDS = 2  # a value of the word "stopping"

# The bits of the word "voting".
_IS_VOTING = 1
_IS_UNCONFIRMED = 2

_CONFIRMATION_INTERVAL = 0.002  # seconds


if hasattr(time, "CLOCK_BOOTTIME"):  # only on Linux
    # This clock keeps running while the machine is suspended. A partial, because each query calls it.
    boottime_ns = partial(time.clock_gettime_ns, time.CLOCK_BOOTTIME)
else:
    # Nodes cannot run on this operating system, but commands import the name.
    boottime_ns = partial(time.monotonic_ns)


@lru_cache(maxsize=64)
def name_digest(node: str) -> int:
    """Return a 64-bit digest of a node's name, never 0."""
    return int.from_bytes(hashlib.sha256(node.encode()).digest()[:8]) or 1


def is_litefs_up(generation: int | None) -> bool:
    """Return True if LiteFS serves the mount in this generation. None, without a running supervisor, is unknown."""
    return generation is not None and generation % 2 == 0


class NodeFileWriter:
    """Create the node file, with LiteFS down, and write the supervisor's words.

    Generations start at the current time, so that each supervisor has its own. `litefs_address` is the IPv4
    address and port of LiteFS's HTTP API.
    """

    def __init__(self, run_path: Path, litefs_address: str = "0.0.0.0:0") -> None:
        self.path = run_path / NAME
        host, _, port = litefs_address.partition(":")
        words = private_words(_WORD_COUNT)
        words[_FORMAT] = FORMAT
        words[_BEAT] = boottime_ns()
        words[_GENERATION] = boottime_ns() | 1  # odd, because LiteFS is down
        words[_ADDRESS] = int(IPv4Address(host)) << 16 | int(port)
        self._create(words)

    def _create(self, words: memoryview) -> None:
        """Replace the file at once, so that no reader sees a part of it."""
        temporary = self.path.with_name(f".{NAME}.{os.getpid()}")
        write_words(temporary, words, 0o644)
        mapped = map_words(temporary, is_writable=True)
        temporary.rename(self.path)
        self._words = mapped

    def create_again(self) -> None:
        """Replace a file that was removed, with LiteFS down. Then restart LiteFS and the lease process."""
        self.mark_mount_down()
        self._create(self._words)

    def beat(self) -> None:
        """Write the heartbeat. Call this every HEARTBEAT seconds."""
        self._words[_BEAT] = boottime_ns()

    @property
    def generation(self) -> int:
        return self._words[_GENERATION]

    @property
    def deadline(self) -> int:
        return self._words[_DEADLINE]

    @property
    def is_confirmed(self) -> bool:
        """False while the lease process confirms the primary's role."""
        return not self._words[_VOTING] & _IS_UNCONFIRMED

    @property
    def lease_heartbeat(self) -> int:
        """Time of the lease process's last heartbeat, or 0."""
        return self._words[_LEASE_BEAT]

    @property
    def lease_heartbeat_age(self) -> float:
        """Seconds since the lease process's last heartbeat."""
        return (boottime_ns() - self.lease_heartbeat) / 1e9

    def is_replaced(self, node: str) -> bool:
        """Return True if another node holds the lease."""
        return self._words[_HOLDER] not in (0, name_digest(node))

    def mark_mount_up(self) -> None:
        """Start a new generation: LiteFS serves a new mount."""
        if self._words[_GENERATION] % 2 == 1:
            self._words[_GENERATION] += 1
        self.beat()

    def mark_mount_down(self) -> None:
        """Make connections close before their next statement, because LiteFS has stopped or is about to."""
        self._words[_GENERATION] |= 1
        self.beat()

    def set_role(self, *, is_primary: bool) -> None:
        """Make the connections of the other role stale."""
        was_primary = self._words[_ROLE_CHANGES] % 2 == 1
        if is_primary != was_primary:
            self._words[_ROLE_CHANGES] += 1

    def set_stalled(self, is_stalled: bool) -> None:
        """Write if this replica is stalled. Then the health checks return 503, except `liveness`."""
        self._words[_STALLED] = 1 if is_stalled else 0

    @property
    def has_holder(self) -> bool:
        """True if any node holds the lease."""
        return self._words[_HOLDER] != 0

    def set_has_primary(self, has_primary: bool) -> None:
        """Write if this node knows of a primary. After too long without one, pages no longer wait for it."""
        if has_primary:
            self._words[_NO_PRIMARY] = 0
        elif not self._words[_NO_PRIMARY]:
            self._words[_NO_PRIMARY] = boottime_ns()

    def mark_stopping(self) -> None:
        """Make the health checks return 503, except `liveness`."""
        self._words[_STOPPING] = 1

    def mark_server_ending(self) -> None:
        """Tell the server's workers that none will follow them."""
        self._words[_STOPPING] = _SERVER_ENDS

    def close(self) -> None:
        """Mark LiteFS as down and remove the file."""
        self.mark_mount_down()
        self.path.unlink(missing_ok=True)


class NodeFileLeaseWriter:
    """Write the lease process's words. Raise OSError without a node file of this version."""

    def __init__(self, run_path: Path) -> None:
        self._words = map_words(run_path / NAME, is_writable=True)
        if self._words[_FORMAT] != FORMAT:
            raise OSError(OTHER_SUPERVISOR)

    def is_stopping(self) -> bool:
        """Return True during a planned stop."""
        return bool(self._words[_STOPPING])

    def set_waiting_since(self, since: int) -> None:
        """Write the time since which LiteFS has been waiting for readers, NOT_WAITING or 0."""
        self._words[_WAITING] = since

    def deadline(self) -> float:
        """Return the lease deadline, in seconds of CLOCK_BOOTTIME; 0 without a lease."""
        return self._words[_DEADLINE] / 1e9

    def set_deadline(self, deadline: float) -> None:
        """Write the lease deadline, in seconds of CLOCK_BOOTTIME."""
        self._words[_DEADLINE] = int(deadline * 1e9)

    def set_holder(self, node: str | None) -> None:
        self._words[_HOLDER] = 0 if node is None else name_digest(node)

    def set_voting(self, is_voting: bool) -> None:
        self._set_bit(_IS_VOTING, is_voting)

    def set_confirmed(self, is_confirmed: bool) -> None:
        """Write if commits may be acknowledged (election/pause_guard.py)."""
        self._set_bit(_IS_UNCONFIRMED, not is_confirmed)

    def _set_bit(self, bit: int, is_set: bool) -> None:
        if is_set:
            self._words[_VOTING] |= bit
        else:
            self._words[_VOTING] &= ~bit

    def set_history(self, grant: int) -> None:
        """Write the number of the last grant whose history the databases share."""
        self._words[_HISTORY] = grant

    def beat(self) -> None:
        """Write the heartbeat. Call this every LEASE_HEARTBEAT seconds."""
        self._words[_LEASE_BEAT] = boottime_ns()


class NodeFile:
    """Read the node file. Thread-safe; one object is enough for a process and its forks."""

    def __init__(self, run_path: Path) -> None:
        self.path = run_path / NAME
        self._words: memoryview | None = None
        self._next_open_ns = 0

    @property
    def is_forbidden(self) -> bool:
        """True if this user has no access to RUN_PATH."""
        try:
            self.path.stat()
        except OSError as error:
            return isinstance(error, PermissionError)
        return False

    @property
    def has_other_format(self) -> bool:
        """True if a running supervisor writes another format. A file that one has left does not count."""
        try:
            words = map_words(self.path, is_writable=False)
            # A heartbeat in the future is from before the machine's last start.
            return words[_FORMAT] != FORMAT and 0 <= boottime_ns() - words[_BEAT] < STALE_NS
        except OSError, ValueError, TypeError, IndexError:
            return False

    def generation(self) -> int | None:
        """Return the mount generation, or None without a running supervisor."""
        now = boottime_ns()
        words = self._words
        if words is not None and now - words[_BEAT] < STALE_NS:
            return words[_GENERATION]
        if now < self._next_open_ns:
            return None
        # A new supervisor may have replaced the file.
        words = self._open()
        self._words = words
        if words is not None and now - words[_BEAT] < STALE_NS:
            return words[_GENERATION]
        # Only now: other threads must not take a file that is being opened for a missing one.
        self._next_open_ns = now + STALE_NS
        return None

    def waiting_since(self) -> int:
        """Return the time since which LiteFS has been waiting for readers, NOT_WAITING, or 0 if unknown."""
        if self._words is None:
            self.generation()  # opens the file
        words = self._words
        return 0 if words is None else words[_WAITING]

    def history(self) -> int:
        """Return the number of the last grant whose history the databases share, or 0 if unknown."""
        self.generation()  # opens the current file
        words = self._words
        return 0 if words is None else words[_HISTORY]

    def role_changes(self) -> int:
        """Return the number of changes of the role, or 0 if unknown. Call `generation` first, which opens the file."""
        words = self._words
        return 0 if words is None else words[_ROLE_CHANGES]

    def is_stalled(self) -> bool:
        """Return True while this replica applies none of the primary's transactions."""
        return bool(self._read_current(_STALLED))

    def seconds_without_primary(self) -> float:
        """Return for how long this node has known of no primary; 0 if it knows one, and without a supervisor."""
        since = self._read_current(_NO_PRIMARY)
        return (boottime_ns() - since) / 1e9 if since else 0.0

    def is_stopping(self) -> bool:
        """Return True during a planned stop."""
        return bool(self._read_current(_STOPPING))

    def is_server_ending(self) -> bool:
        """Return True once a planned stop has reached the server. Before, a worker may end for another reason."""
        return self._read_current(_STOPPING) == _SERVER_ENDS

    def is_voting(self) -> bool:
        """Return False after a start until this node votes, or only lacks a connection to do so."""
        return bool(self._read_current(_VOTING) & _IS_VOTING)

    def has_valid_lease(self) -> bool:
        """Return True if this node's lease has not expired."""
        words = self._words
        if words is not None and boottime_ns() < words[_DEADLINE]:
            return True
        # The mapped file may belong to a supervisor that has ended.
        deadline = self._read_current(_DEADLINE)
        return boottime_ns() < deadline

    def is_confirmed(self) -> bool:
        """Return False while the lease process confirms the primary's role with the other nodes."""
        words = self._words
        return words is None or not words[_VOTING] & _IS_UNCONFIRMED

    def wait_until_confirmed(self) -> None:
        """Wait until the primary's role is confirmed, or its lease has expired."""
        while not self.is_confirmed() and self.has_valid_lease():
            time.sleep(_CONFIRMATION_INTERVAL)

    def holder(self) -> int | None:
        """Return the `name_digest` of the node that holds the lease, or 0. None without a running lease process."""
        if self.generation() is None:
            return None
        words = self._words
        if words is None or boottime_ns() - words[_LEASE_BEAT] >= STALE_NS:
            return None
        return words[_HOLDER]

    def litefs_address(self) -> str | None:
        """Return the address and port of LiteFS's HTTP API. None without a running supervisor."""
        address = self._read_current(_ADDRESS)
        if not address:
            return None
        return f"{IPv4Address(address >> 16)}:{address & 0xFFFF}"

    def _read_current(self, index: int) -> int:
        """Return a word of the running supervisor's file, or 0 if none is running."""
        if self.generation() is None:
            return 0
        words = self._words
        return 0 if words is None else words[index]

    def _open(self) -> memoryview | None:
        try:
            words = map_words(self.path, is_writable=False)
        except OSError, ValueError, TypeError:  # TypeError: not a number of words
            return None
        return words if words[_FORMAT] == FORMAT and len(words) >= _WORD_COUNT else None
