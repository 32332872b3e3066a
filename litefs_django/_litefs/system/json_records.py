"""Reads and writes the dataclasses that processes and releases exchange as JSON."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, fields, is_dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, Self, TypeVar, get_args, get_origin, get_type_hints

from litefs_django._litefs.system.atomic_file import write_atomically

T = TypeVar("T")
_Reader = Callable[[Any], Any]


def from_json(record: type[T], content: Mapping[str, Any], /, **given: Any) -> T:
    """Return the dataclass that parsed JSON contains. `given` replaces fields. Raise TypeError or ValueError.

    Unknown keys are ignored, because other releases may send more. Paths, tuples, frozensets and nested dataclasses
    follow the annotations; other values are not checked. A nested dataclass can check its JSON in a classmethod `read`.
    """
    kind: type = record
    found = {name: read(content[name]) for name, read in _readers(kind) if name in content and name not in given}
    return record(**found, **given)


def field_values(record: Any) -> dict[str, Any]:
    """Return the fields of a dataclass by name. Unlike `asdict`, this copies no value. Raise TypeError."""
    kind: type = type(record)
    return {name: getattr(record, name) for name in _field_names(kind)}


def to_json(value: object) -> str:
    """Return JSON, in which dataclasses are objects, and bytes are text. Raise TypeError."""
    return _ENCODER.encode(value)


@cache
def _field_names(record: type) -> list[str]:
    return [field.name for field in fields(record)]


def _as_plain_value(value: object) -> object:
    return value.decode() if isinstance(value, bytes) else field_values(value)


_ENCODER = json.JSONEncoder(default=_as_plain_value)


@dataclass(frozen=True, slots=True)
class ConfigFile:
    """Base class of the configurations that one process passes to another."""

    def write(self, path: Path) -> None:
        """Write the file atomically, readable only by its owner: it may contain secrets."""
        write_atomically(path, json.dumps(asdict(self), default=str, indent=1))

    @classmethod
    def read(cls, path: Path) -> Self:
        return from_json(cls, json.loads(path.read_bytes()))


@cache
def _readers(record: type) -> list[tuple[str, _Reader]]:
    hints = get_type_hints(record)
    return [(field.name, _reader(hints[field.name])) for field in fields(record) if field.init]


def _reader(hint: Any) -> _Reader:
    """Return a function that converts a JSON value to the type of this annotation."""
    origin = get_origin(hint)
    arguments = get_args(hint)
    if isinstance(hint, type) and is_dataclass(hint):
        return getattr(hint, "read", partial(from_json, hint))
    if not arguments:
        return Path if hint is Path else _unchanged
    item_hint = arguments[1] if origin in (Mapping, dict) else arguments[0]
    read = _reader(item_hint)
    if origin in (tuple, frozenset):
        return lambda value: origin(map(read, value))
    return _unchanged if read is _unchanged else partial(_read_inside, origin, read)


def _read_inside(origin: object, read: _Reader, value: Any) -> Any:
    if origin in (Mapping, dict):
        return {key: read(item) for key, item in dict(value).items()}
    if origin in (Sequence, list):
        return list(map(read, value))
    return None if value is None else read(value)  # X | None


def _unchanged(value: Any) -> Any:
    return value
