"""The member list: the nodes that vote. supervisor/DESIGN.md ("Changing the members") has the rules."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any

# A version is fork_term * _FORK + the number of changes. Raft's files store it in this form.
_FORK = 10**6


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberList:
    """Names of the members, sorted; empty until the first start of the cluster.

    Of two lists, the one with the higher `order` is valid. `term` is the term of the leader that wrote the list.
    """

    names: tuple[str, ...] = ()
    term: int = 0
    version: int = 0

    @property
    def order(self) -> tuple[int, int]:
        return self.term, self.version

    def has_majority(self, names: Collection[str]) -> bool:
        """Return True if `names` contains a majority of the members."""
        return 2 * len(set(self.names).intersection(names)) > len(self.names)

    def changed(self, names: Collection[str]) -> MemberList:
        """Return the next list, with these names."""
        return replace(self, names=tuple(sorted(names)), version=self.version + 1)

    def forked(self, names: Collection[str]) -> MemberList:
        """Return the next list, with these names, for a change that no majority has agreed to (--bootstrap)."""
        fork_term = self.term + 1
        changes = self.version % _FORK
        return replace(self, version=fork_term * _FORK + changes).changed(names)

    @property
    def fork_term(self) -> int:
        """The first term after the last `forked`; 0 if there was none."""
        return self.version // _FORK

    def has_ignored_fork(self, other: MemberList) -> bool:
        """Return True if a leader wrote this list after the fork of `other`, and without it: there are two clusters."""
        return self.fork_term < other.fork_term <= self.term

    @classmethod
    def read(cls, content: Mapping[str, Any]) -> MemberList:
        """Return the list that JSON contains. Raise ValueError, TypeError or LookupError."""
        names = tuple(str(name) for name in content["names"])
        return cls(names=names, term=int(content["term"]), version=int(content["version"]))


NO_MEMBERS = MemberList()
