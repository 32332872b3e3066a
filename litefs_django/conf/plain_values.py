"""Turns any setting of a site into plain values, and finds the texts in it."""

import json
import os
from collections.abc import Iterator, Mapping
from typing import Any

_MAX_DEPTH = 8  # a value may contain itself


def as_plain(value: Any, depth: int = 0) -> Any:
    """Return a value for JSON. A path becomes a string, and another object its class, like "<Pattern>"."""
    kind = type(value)  # isinstance() would evaluate a lazy object
    if value is None or issubclass(kind, str | int | float):
        return value
    if issubclass(kind, os.PathLike):
        return os.fsdecode(value)
    if issubclass(kind, Mapping) and depth < _MAX_DEPTH:
        return {key: as_plain(item, depth + 1) for key, item in value.items() if issubclass(type(key), str | int)}
    if issubclass(kind, list | tuple | set | frozenset) and depth < _MAX_DEPTH:
        items = [as_plain(item, depth + 1) for item in value]
        return items if issubclass(kind, list | tuple) else sorted(items, key=repr)
    return f"<{kind.__name__}>"


def find_texts(place: str, plain: object) -> Iterator[tuple[str, str]]:
    """Yield each string in a result of `as_plain`, after its place, like HUEY["filename"]."""
    if isinstance(plain, str):
        yield place, plain
    elif isinstance(plain, dict | list):
        items = plain.items() if isinstance(plain, dict) else enumerate(plain)
        for key, item in items:
            yield from find_texts(f"{place}[{json.dumps(key)}]", item)
