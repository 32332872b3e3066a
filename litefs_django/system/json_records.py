"""Reads and writes the dataclasses that processes and releases exchange as JSON."""

import json
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, fields, is_dataclass
from functools import cache, partial
from pathlib import Path
from types import NoneType
from typing import Any, Self, get_args, get_type_hints

import msgspec

from litefs_django.system.atomic_file import write_atomically

_Reader = Callable[[Any], Any]


def from_json[T](record: type[T], content: Mapping[str, Any], /, **given: Any) -> T:
    """Return the dataclass that parsed JSON contains. `given` replaces fields. Raise TypeError or ValueError.

    Unknown keys are ignored, because other releases may send more. Each value must match its annotation. If a field is
    a dataclass with a classmethod `read`, that method gets the field's JSON.
    """
    kind: type = record
    for name, read in _readers(kind):
        if name in content and name not in given:
            try:
                given[name] = read(content[name])
            except msgspec.ValidationError as error:
                raise TypeError(f"{record.__name__}.{name}: {error}") from None
    return record(**given)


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
    if isinstance(hint, type) and is_dataclass(hint):
        return getattr(hint, "read", partial(from_json, hint))
    match get_args(hint):
        case (record, other) if is_dataclass(record) and other is NoneType:
            read = _reader(record)
            return lambda value: None if value is None else read(value)
    return partial(msgspec.convert, type=hint, dec_hook=_from_text)


def _from_text[T](kind: type[T], text: Any) -> T:
    """Return an object of a class that msgspec does not support, such as Path."""
    return kind(text)  # type: ignore[call-arg]
