import threading
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.conf.parse import parse_settings
from litefs_django.health import facts
from litefs_django.health.own_node import own_litefs_problems
from litefs_django.health.rules import Rule
from litefs_django.litefs.positions import Position
from tests.unit.health.test_replication import PRIMARY


def test_hanging_data_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fakes stand for LiteFS, and for a disk that hangs."""
    has_ended = threading.Event()

    def hang(path: object) -> None:
        assert has_ended.wait(5), "the request would hang"

    monkeypatch.setattr(facts, "is_own_litefs", lambda settings: True)
    monkeypatch.setattr(facts, "mount_of", Mock())
    monkeypatch.setattr(facts, "followed_name", lambda settings, mount: None)
    monkeypatch.setattr(facts, "ask_all_nodes", lambda peers, names, timeout: [PRIMARY])
    monkeypatch.setattr(facts, "free_space", hang)
    monkeypatch.setattr(facts, "wanted_space", lambda path: 0)
    try:
        found = facts.gather_facts(parse_settings({}, {}), 0.5, Mock())
    finally:
        has_ended.set()
    assert found.answering == ["a"]
    assert found.own.free_space is None


def test_deleted_database(tmp_path: Path) -> None:
    report = replace(PRIMARY, positions={"db": Position(11, "8000000000000000")})
    settings = parse_settings({"RUN_PATH": str(tmp_path)}, {"default": "db"})
    assert Rule.NO_DATABASE in [problem.rule for problem in own_litefs_problems(facts.Facts(settings, [report]))]
