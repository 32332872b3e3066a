import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import pytest

from litefs_django.system.json_records import from_json


@dataclass
class Owner:
    name: str

    @classmethod
    def read(cls, content: Mapping[str, Any]) -> Owner:
        return cls(content["name"].lower())


@dataclass
class Job:
    commands: tuple[tuple[str, ...], ...] = ()
    path: Path | None = None
    parts: Mapping[str, Sequence[Job]] | None = None
    seconds: float = 0.0
    owner: Owner | None = None


def test_nested_records() -> None:
    job = Job((("a", "b"),), parts={"first": [Job(path=Path("/a"))]})
    assert from_json(Job, json.loads(json.dumps(asdict(job), default=str))) == job


def test_fields_of_other_releases() -> None:
    assert from_json(Job, {"later": 1, "parts": {"a": [{"later": 1}]}}) == Job(parts={"a": [Job()]})


@pytest.mark.parametrize("content", [{"seconds": "ten"}, {"seconds": None}, {"commands": ["ls"]}, {"path": 1}])
def test_wrong_type(content: dict[str, Any]) -> None:
    (name,) = content
    with pytest.raises(TypeError, match=f"^Job.{name}: "):
        from_json(Job, content)


def test_values_that_only_python_writes() -> None:
    """A time limit can be infinite, and a file's name need not be UTF-8."""
    job = Job((("\udce4",),), Path("/\udce4"), {"\udce4": []}, seconds=float("inf"))
    assert from_json(Job, json.loads(json.dumps(asdict(job), default=str))) == job


def test_given_fields_are_not_read() -> None:
    assert from_json(Job, {"seconds": "ten"}, seconds=10.0) == Job(seconds=10.0)


def test_a_field_that_reads_itself() -> None:
    assert from_json(Job, {"owner": {"name": "Ada"}}).owner == Owner("ada")
    assert from_json(Job, {"owner": None}).owner is None
