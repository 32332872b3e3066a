"""The private names of PySyncObj that the lease uses. An upgrade of PySyncObj fails here first."""

import inspect
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.journal import MemoryJournal
from pysyncobj.node import Node
from pysyncobj.poller import Poller
from pysyncobj.serializer import Serializer
from pysyncobj.transport import Transport

from litefs_django.cluster import raft

RAFT = Path(raft.__file__).parent

# The type of each attribute, or the parameters of a method.
EXPECTED: dict[type, dict[str, type | str]] = {
    SyncObj: {
        "_SyncObj__applyLogEntries": "()",
        "_SyncObj__commandsWaitingCommit": dict,
        "_SyncObj__doApplyCommand": "(command)",
        "_SyncObj__generateRaftTimeout": "()",
        "_SyncObj__loadDumpFile": "(clearJournal)",
        "_SyncObj__lastResponseTime": dict,
        "_SyncObj__newAppendEntriesTime": int,
        "_SyncObj__otherNodes": set,
        "_SyncObj__raftCurrentTerm": int,
        "_SyncObj__raftElectionDeadline": float,
        "_SyncObj__raftLastApplied": int,
        "_SyncObj__raftLeader": type(None),
        "_SyncObj__raftLog": MemoryJournal,
        "_SyncObj__raftMatchIndex": dict,
        "_SyncObj__raftState": int,
        "_SyncObj__readonlyNodes": set,
        "_SyncObj__serializer": Serializer,
        "_SyncObj__setCurrentTerm": "(term, votedForNodeId)",
        "_SyncObj__transferInProgress": bool,
        "_SyncObj__transport": Transport,
        "_SyncObj__votedForNodeId": type(None),
        "_applyCommand": "(command, callback, commandType=None)",
        "_getLeader": "()",
        "_isLeader": "()",
        "_onTick": "(timeToWait=0.0)",
        "_poller": Poller,
    },
    MemoryJournal: {
        "add": "(command, idx, term)",
        "clear": "()",
        "deleteEntriesFrom": "(entryFrom)",
        "setCurrentTerm": "(term, votedForNodeId)",
    },
    Transport: {
        "_onMessageReceived": "(node, message)",
        "_onNodeConnected": "(node)",
        "_onNodeDisconnected": "(node)",
    },
    # Snapshot replaces it.
    Serializer: {
        "cancelTransmisstion": "(id)",
        "checkSerializing": "()",
        "getTransmissionData": "(transmissionID)",
        "serialize": "(data, id)",
        "setTransmissionData": "(data)",
    },
}


@pytest.fixture(scope="module")
def objects() -> Iterator[dict[type, Any]]:
    """An object of each class."""
    conf = SyncObjConf(autoTick=False, appendEntriesUseBatch=False)
    sync_obj = SyncObj("web1", [], conf, nodeClass=Node, transportClass=Transport)
    found = [sync_obj, MemoryJournal(), sync_obj._SyncObj__transport, sync_obj._SyncObj__serializer]
    yield {type(each): each for each in found}
    sync_obj.destroy()


@pytest.mark.parametrize(
    ("owner", "name"),
    [(owner, name) for owner, names in EXPECTED.items() for name in names],
    ids=lambda value: value if isinstance(value, str) else value.__name__,
)
def test_private_name_is_unchanged(objects: dict[type, Any], owner: type, name: str) -> None:
    expected = EXPECTED[owner][name]
    assert hasattr(objects[owner], name), f"PySyncObj's {owner.__name__} has no {name}"
    found = getattr(objects[owner], name)
    if isinstance(expected, str):
        assert str(inspect.signature(found)) == expected, f"{owner.__name__}.{name} has other parameters"
    else:
        assert isinstance(found, expected), f"{owner.__name__}.{name} is {found!r}, not of type {expected.__name__}"


def test_expected_has_all_private_names_in_use(objects: dict[type, Any]) -> None:
    """Fails also if a new PySyncObj uses one of this package's private names: a derived class would override it."""
    source = "".join(path.read_text("utf-8") for path in RAFT.rglob("*.py"))
    used = set(re.findall(r"(?:\.|\bdef )(_(?!_)\w+)", source))
    theirs = {name for each in objects.values() for name in dir(each)}
    mangled = {name for name in used if re.match("_[A-Za-z]+__", name)}
    listed = {name for names in EXPECTED.values() for name in names if name.startswith("_")}
    assert used & theirs | mangled == listed


def test_only_the_adapter_uses_names_of_pysyncobj(objects: dict[type, Any]) -> None:
    """ReplicatedLog inherits them, so the contract of imports cannot show this."""
    source = "".join(path.read_text("utf-8") for path in RAFT.glob("*.py"))
    used = set(re.findall(r"self\._raft\.(\w+)", source))
    assert used
    assert used.isdisjoint(dir(objects[SyncObj]))
