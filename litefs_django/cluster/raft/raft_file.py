"""The Raft file: term, vote, member list and LiteFS's cluster id. The log is in memory only (DESIGN.md)."""

import hashlib
import json
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from litefs_django.cluster.raft.rules.member_list import NO_MEMBERS, MemberList
from litefs_django.system.atomic_file import reserve_space, write_atomically
from litefs_django.system.errors import LeaseError
from litefs_django.system.json_records import from_json

RAFT_DIRECTORY = "raft"  # in DATA_PATH
NAME = "raft.json"
INCOMPLETE = "incomplete"  # exists beside it until a new node has copied all databases
VERSION = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class PersistentState:
    """The content of the file. `vote` is the name of the node that this one voted for in `term`.

    `has_vote_record` is False until the node may vote: it has never voted, or has lost the file.
    """

    has_vote_record: bool = False
    term: int = 0
    vote: str | None = None
    cluster_id: str = ""
    member_list: MemberList = NO_MEMBERS


class RaftFile:
    """The file in `directory`, which is created if necessary. Raise LeaseError if the file is not usable."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / NAME
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            text = self.path.read_text("utf-8")
        except FileNotFoundError:
            text = None
        except (OSError, ValueError) as error:
            raise LeaseError(f"Cannot read {self.path}: {error}.") from error
        self.record = PersistentState() if text is None else self._parse(text)
        reserve_space(self.path)

    def update(self, **changes: Any) -> None:
        """Change fields of the record, and return once it is on the disk. Raise LeaseError if that fails."""
        record = replace(self.record, **changes)
        content = asdict(record)
        try:
            write_atomically(self.path, json.dumps({"version": VERSION, **content, "sum": _checksum(content)}))
        except OSError as error:
            raise LeaseError(f"Cannot write {self.path} ({error}): this node cannot vote.") from error
        self.record = record

    def _parse(self, text: str) -> PersistentState:
        try:
            content = json.loads(text)
            version = content.pop("version")
            checksum = content.pop("sum", None)
            if version != VERSION:
                raise LeaseError(f"{self.path} has version {version!r}, litefs_django supports version {VERSION}.")
            if checksum != _checksum(content):
                raise ValueError("wrong checksum")
            return from_json(PersistentState, content, member_list=MemberList.read(content["member_list"]))
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise LeaseError(
                f"{self.path} is damaged, so this node's last vote is unknown. Remove the file: the node votes again "
                "once it has heard from a leader, or from all other nodes."
            ) from error


def _checksum(content: dict[str, object]) -> str:
    return hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()
