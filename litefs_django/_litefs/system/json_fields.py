"""Dataclasses that different releases exchange as JSON."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from typing import Any


def known_fields(record: type[Any], content: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that this release knows: other releases may send more."""
    return {field.name: content[field.name] for field in fields(record) if field.init and field.name in content}
