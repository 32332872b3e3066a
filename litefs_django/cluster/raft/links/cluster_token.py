"""A random token that lasts for as long as any node of the cluster runs (../DESIGN.md, "The cluster token").

The hellos pass it on. The file RUN_PATH/cluster_token keeps it through a restart of the lease process, and shows it to
the backup process:

    {"current": {"term": 7, "value": "5f0c9e1a7b3d2c48"}, "of_primary": "5f0c9e1a7b3d2c48"}

litefs_run removes the file at its start, so a node that starts from a copied disk does not have the token.
"""

import json
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from secrets import token_hex

from litefs_django.cluster.raft.rules.in_sync import InSync
from litefs_django.cluster.raft.rules.member_list import MemberList
from litefs_django.system.atomic_file import AtomicFile
from litefs_django.system.json_records import from_json, to_json

NAME = "cluster_token"


@dataclass(frozen=True, slots=True, order=True)
class ClusterToken:
    """`term` is the Raft term of the last grant with this `value`, or 0. Without a primary, the highest token wins."""

    term: int = 0
    value: str = field(default_factory=partial(token_hex, 8))


@dataclass(frozen=True, slots=True)
class _Tokens:
    """The content of the file. `of_primary` is the value of the last primary that this node has been, or has met."""

    current: ClusterToken = field(default_factory=ClusterToken)
    of_primary: str = ""


class TokenKeeper:
    """Keeps this node's token. Used in the event loop of the lease process."""

    def __init__(self, run_path: Path) -> None:
        self._path = run_path / NAME
        self._tokens = _read(self._path)
        self._stored: _Tokens | None = None

    @property
    def current(self) -> ClusterToken:
        return self._tokens.current

    def merge(self, others: Iterable[ClusterToken]) -> None:
        """Take the highest token of the connected nodes. Call this while there is no primary."""
        self._change(replace(self._tokens, current=max([self.current, *others])))

    def follow(self, token: ClusterToken) -> None:
        """Take the primary's token, even if it is lower: the primary's data replaces that of this node, too."""
        self._change(_Tokens(token, of_primary=token.value))

    def lead(self, term: int, members: MemberList, record: InSync) -> None:
        """Choose the token for a grant of this node, before LiteFS gets it. `record` is the one of that grant."""
        token = self.current
        has_met_primary = self._tokens.of_primary == token.value
        # The members that --bootstrap has given up may still run with this token, and have their own primary.
        is_from_before_fork = token.term < members.fork_term
        if is_from_before_fork or not (has_met_primary or _has_checked_data(members, record)):
            token = ClusterToken()
        token = replace(token, term=max(term, members.fork_term))
        # Write the file in any case: a cleaner of old files may have removed it.
        self._stored = None
        self._change(_Tokens(token, of_primary=token.value))

    def _change(self, tokens: _Tokens) -> None:
        self._tokens = tokens
        if tokens == self._stored:
            return
        # A full RUN_PATH must not stop the election. The next call tries again.
        with suppress(OSError), AtomicFile(self._path) as part:
            part.path.write_text(to_json(tokens), "utf-8")
            part.path.rename(self._path)  # without a sync: the file need not outlast the machine
            self._stored = tokens


def _has_checked_data(members: MemberList, record: InSync) -> bool:
    """Return True if other members have elected this node, and its data had to match the record."""
    # After --accept-data-loss, the record names only this node, and has no positions.
    has_conditions = bool(record.settled) or len(record.nodes) > 1
    return len(members.names) > 1 and has_conditions


def read_primary_token(run_path: Path) -> str:
    """Return the token of the last primary that this node has been or has met since its start; "" if it is unknown."""
    return _read(run_path / NAME).of_primary


def forget_token(run_path: Path) -> None:
    """Remove the token of an earlier litefs_run. Raise OSError."""
    (run_path / NAME).unlink(missing_ok=True)


def _read(path: Path) -> _Tokens:
    try:
        return from_json(_Tokens, json.loads(path.read_bytes()))
    except OSError, ValueError, TypeError:
        return _Tokens()
