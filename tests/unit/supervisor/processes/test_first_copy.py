"""For which nodes a starting one waits. The other nodes' answers are fakes; tests/cluster/directories has real ones."""

import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from litefs_django.ipc import shared_mounts
from litefs_django.supervisor.processes import first_copy
from litefs_django.supervisor.processes.first_copy import CopyState, FirstCopy
from litefs_django.system.errors import SupervisorError


class Site:
    """The disk of one node, and the answers of the nodes "b" and "c"."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.media = path / "media"
        self.media.mkdir()
        self.answers: dict[str, str] = {}

    def start(self, **changes: Any) -> FirstCopy:
        paths = {"data_path": self.path, "run_path": self.path, "directories": {"media": self.media}}
        config: Any = SimpleNamespace(
            **{**paths, "others": ["b", "c"], "peers": None, "is_bootstrap": False, **changes}
        )
        node = FirstCopy(config)
        (self.path / "clusterid").touch()  # as LiteFS does
        return node

    def ask(self, peers: None, name: str, request: str, timeout: float) -> str:
        if name not in self.answers:
            raise SupervisorError("no answer")
        return self.answers[name]


@pytest.fixture
def new(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    site = Site(tmp_path)
    monkeypatch.setattr(first_copy, "ask_node", site.ask)
    monkeypatch.setattr(first_copy, "_ANSWER_TIMEOUT", 100.0)
    return site


@pytest.fixture
def old(new: Site) -> Site:
    (new.path / "clusterid").touch()
    return new


def awaited(statuses: Iterator[str]) -> str:
    """Return the nodes in the first status that names any; "" if the node may serve."""
    for status in statuses:
        if status.startswith("waiting"):
            return status.removeprefix("waiting for the local files of ").rpartition(" (")[0]
    return ""


def test_a_first_start_waits_for_each_node_also_after_a_crash(new: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(first_copy, "_CHECK_TIMEOUT", 0.0)
    new.start()
    new.answers = {"b": "checking"}
    assert awaited(new.start().wait_for_others()) == "b, c (not answering)"
    new.answers = {"b": "done"}
    assert awaited(new.start().wait_for_others()) == "c (not answering)"
    new.answers = {"c": "done"}
    assert awaited(new.start().wait_for_others()) == ""
    assert not (new.path / "awaited").exists()


def test_a_new_node_joins_a_serving_site_although_another_is_down(new: Site) -> None:
    new.answers = {"b": "serving"}
    assert awaited(new.start().wait_for_others()) == ""


@pytest.mark.parametrize("change", [{"is_bootstrap": True}, {"others": []}, {"directories": {}}])
def test_the_owner_can_give_up_lost_nodes(new: Site, change: dict[str, Any]) -> None:
    new.start()
    assert awaited(new.start(**change).wait_for_others()) == ""


def test_a_restart_needs_no_other_node(old: Site) -> None:
    assert awaited(old.start().wait_for_others()) == ""


def test_a_restart_waits_for_a_copy_that_has_begun(old: Site) -> None:
    old.answers = {"b": "copying"}
    assert awaited(old.start().wait_for_others()) == "b"
    old.answers = {}
    assert awaited(old.start().wait_for_others()) == "b (not answering)"


def test_a_restart_waits_only_briefly_for_a_node_without_new_files(old: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    old.answers = {"b": "checking"}
    monkeypatch.setattr(first_copy, "_CHECK_TIMEOUT", 1000.0)
    assert awaited(old.start().wait_for_others()) == "b"
    monkeypatch.setattr(first_copy, "_CHECK_TIMEOUT", 0.0)
    assert awaited(old.start().wait_for_others()) == ""


def test_the_answers_of_a_node(new: Site) -> None:
    assert new.start().show({}, print) is CopyState.DONE
    (new.media / "a").touch()
    shared_mounts.record_change(new.path, shared_mounts.NEW_FILES)  # of an earlier run
    time.sleep(0.001)
    node = new.start()
    assert node.show({}, print) is CopyState.CHECKING
    shared_mounts.record_change(new.path, shared_mounts.NEW_FILES)
    assert node.show({}, print) is CopyState.COPYING
    statuses = node.wait_for_others()
    assert awaited(statuses)
    assert node.show({}, print) is CopyState.DONE
    new.answers = {"b": "done", "c": "done"}
    list(statuses)
    assert node.show({}, print) is CopyState.SERVING
