"""The lines that LiteFS v0.5.14 logs when nothing is wrong. It logs them, and most of its errors, at the level INFO."""

import math
import re
from typing import Literal

_RETRY_TIMEOUT = 30.0  # seconds of retries after which one is shown; a failover takes less
_QUIET = 10.0  # seconds without a retry that end a series


def _any_of(*patterns: str) -> re.Pattern[str]:
    """Return a pattern for any of these messages. Some begin with LiteFS's id of the node."""
    return re.compile(f"(?:[0-9A-F]{{16}}: )?(?:{'|'.join(patterns)})")


_ROUTINE = _any_of(
    # Start and stop: cmd/litefs/main.go, mount_linux.go
    r"LiteFS v[\d.]+, commit=\w*",
    r"no backup client configured, skipping",
    r"no proxy target set, skipping proxy",
    r"Using Consul to determine primary",
    r"initializing consul: key=.*",
    r'using existing cluster id: "\w+"',
    r"LiteFS mounted to: .*",
    r"http server listening on: \S+",
    r"waiting to connect to cluster",
    r"connected to cluster, ready",
    r"waiting for signal or subprocess to exit",
    r"signal received, litefs shutting down",
    r"error invalidating \.lag cache: invalid argument",  # store.go; LiteFS has unmounted already
    r"litefs shut down complete",
    # Opening a database: db.go
    r'wal-sync: (no|short) wal file exists on ".*", skipping sync with ltx',
    r'wal-sync: database ".*" has wal size of \d+ bytes within range of ltx file \(.*\)',
    r"database file (does not exist|is zero length) on initialization: .*",
    # Roles, which the supervisor logs, too: store.go, http/server.go, consul/consul.go
    r'set cluster id on "\w+" lease "\w+"',
    r"primary lease acquired, advertising as \S+",
    r"acquiring existing lease from handoff",
    r"exiting primary, (destroying lease|preserving lease for handoff)",
    r"cannot release consul key: key=\S+ session=\S+",  # the lease has ended already
    r"requesting primary handoff from: \S+",
    r"primary handoff request successful",
    r"node is already primary, skipping promotion",
    r"existing primary found \(.*\), connecting as replica to \S+",
    r'cannot become primary, local node has no cluster ID and "\w+" lease already initialized with cluster ID \w+',
    # Replication and exports: http/server.go, store.go, db.go
    r"stream (dis)?connected \(\S+\)",
    r"(starting from txid \w+|transaction file for txid \w+ no longer available), writing snapshot",
    r'writing snapshot ".*" @ \w+',
    r'snapshot received for ".*", removing other ltx files( except)?: \S+',
    r"snapshot successfully exported @ \S+",
)

# The causes of a retry while the primary changes, or while this LiteFS stops.
_PEER_IS_GONE = (
    r"(.*: )?((unexpected )?EOF|connection refused|connection reset by peer|broken pipe|context canceled|store closed"
    r"|client conn(ection)? (lost|is closed|not usable|could not be established)|invalid response: code=503)"
)
_NO_ELECTION_YET = (
    r"(.*: )?(no primary|Unexpected response code: 500"
    r"( \((Unknown result: no majority of the nodes has answered|Cannot replicate from .*)\.\))?)"
)
_RETRY = _any_of(
    r"disconnected from primary, retrying",
    rf"disconnected from primary with error, retrying: (connect to primary|next frame): {_PEER_IS_GONE}( \('\S+'\))?",
    rf"cannot (acquire lease or )?find primary( & ineligible to become primary)?, retrying: {_NO_ELECTION_YET}",
    rf'cannot fetch cluster ID from "consul" lease, retrying: {_NO_ELECTION_YET}',
    r"http: POST /stream: error: lease expired",
)


class RoutineLines:
    """Classifies the messages of one node. Retries that do not end are a problem, so some of them are not routine."""

    def __init__(self) -> None:
        self._last_retry = -math.inf
        self._hidden_since = -math.inf

    def classify(self, message: str, now: float) -> Literal["DEBUG", "INFO"]:
        """Return the level of the next message: DEBUG if it is routine. `now` is time.monotonic()."""
        if not _RETRY.fullmatch(message):
            return "DEBUG" if _ROUTINE.fullmatch(message) else "INFO"
        if now - self._last_retry > _QUIET:
            self._hidden_since = now
        self._last_retry = now
        if now - self._hidden_since < _RETRY_TIMEOUT:
            return "DEBUG"
        self._hidden_since = now
        return "INFO"
