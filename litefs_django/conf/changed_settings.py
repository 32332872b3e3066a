"""Find the settings that have changed since litefs_run was started."""

import hashlib
from collections.abc import Iterator, Mapping
from dataclasses import fields
from typing import Any

from litefs_django.conf.settings import LiteFSSettings

_DIGEST = "sha256 "


def as_text(settings: LiteFSSettings) -> dict[str, str]:
    """Return the values of the settings as text, by their full keys. Secrets and collections are hashed."""
    sections = [
        ("", settings),
        ("", settings.cluster),
        ('["METRICS"]', settings.metrics),
        ('["ALERTS"]', settings.alerts),
    ]
    found: dict[str, str] = {}
    for path, section in sections:
        if section:
            found |= {f'LITEFS{path}["{key}"]': text for key, text in _values(section)}
    found |= {f'LITEFS["NODES"]["{node.name}"]': _digest(node) for node in settings.cluster.nodes}
    if settings.shortest_lease != settings.lease_ttl:
        # A LEASE_TTL of 3 differs from the default only in this.
        found["the shortest lease"] = str(settings.shortest_lease)
    # Only the names, because a deployed site's paths lead through its release.
    found['LITEFS["SHARED_DIRECTORIES"]'] = ", ".join(name for name, _ in settings.shared_directories) or "none"
    return found | {f'DATABASES["{database.alias}"]["NAME"]': database.name for database in settings.databases}


def changes(before: Mapping[str, str], now: Mapping[str, str]) -> Iterator[str]:
    """Yield the differences between two results of `as_text`, for example `LITEFS["LEASE_TTL"] (3.0, now 5.0)`."""
    for key in sorted(before.keys() | now.keys()):
        old = before.get(key)
        new = now.get(key)
        if old != new:
            yield f"{key} ({old}, now {new})" if _is_readable(old) and _is_readable(new) else key


def _is_readable(text: str | None) -> bool:
    return text is not None and not text.startswith(_DIGEST)


def _values(section: Any) -> Iterator[tuple[str, str]]:
    """Yield the key and the text of each setting that a dataclass declares."""
    for field in fields(section):
        if declaration := field.metadata.get("declaration"):
            value = getattr(section, field.name)
            may_have_password = "@" in str(value)  # as in a URL
            is_hidden = not field.repr or isinstance(value, (Mapping, tuple)) or may_have_password
            yield declaration.key or field.name.upper(), _digest(value) if is_hidden else str(value)


def _digest(value: object) -> str:
    return _DIGEST + hashlib.sha256(repr(value).encode()).hexdigest()
