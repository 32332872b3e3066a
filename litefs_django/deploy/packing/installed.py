"""Reads the metadata of the packages on this computer, which show what the site will need on the machines."""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterable, Iterator
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

from packaging.requirements import Requirement

from litefs_django.deploy.packing.pip_format import may_apply, parse


def find_metadata(name: str) -> metadata.PackageMetadata | None:
    try:
        return metadata.metadata(name)
    except metadata.PackageNotFoundError:
        return None


def own_requirements(extras: Collection[str]) -> list[Requirement]:
    """Return what litefs_django with these extras requires."""
    try:
        return _applying(metadata.requires("litefs-django") or (), extras)
    except metadata.PackageNotFoundError:  # make_wheel() reports it
        return []


def with_dependencies(requirements: Iterable[Requirement]) -> list[Requirement]:
    """Return these requirements, and the direct and indirect dependencies of those that are installed."""
    waiting = list(requirements)
    found = {}
    while waiting:
        wanted = waiting.pop()
        key = (wanted.name, str(wanted.specifier), frozenset(wanted.extras))
        if key not in found:
            found[key] = wanted
            if installed := find_metadata(wanted.name):
                waiting += _applying(installed.get_all("Requires-Dist", ()), wanted.extras)
    return list(found.values())


def _applying(lines: Iterable[str], extras: Collection[str]) -> list[Requirement]:
    return [needed for needed in map(parse, lines) if needed and may_apply(needed, extras)]


def owners_of(modules: Iterable[str]) -> Iterator[list[metadata.Distribution]]:
    """Yield, for each module, the distributions that have installed the file from which it is imported."""
    records = [(owner, f"\n{owner.read_text('RECORD')}") for owner in metadata.distributions()]
    for module in set(modules):
        try:
            spec = find_spec(module)
        except (ImportError, ValueError):
            continue
        if spec and spec.origin:
            yield [owner for owner, record in records if _is_in_record(spec.origin, owner, record)]


def _is_in_record(file: str, distribution: metadata.Distribution, record: str) -> bool:
    relative = Path(os.path.relpath(file, str(distribution.locate_file(""))))
    return f"\n{relative.as_posix()}," in record


def own_metadata(root: Path) -> Iterator[tuple[str, str]]:
    """Yield the files through which an installed project finds its own version and entry points."""
    for installed in metadata.distributions():
        origin = json.loads(installed.read_text("direct_url.json") or "{}").get("url", "")
        if origin.rstrip("/") == root.as_uri():
            directory = f"{installed.name.replace('-', '_')}-{installed.version}.dist-info"
            fields = f"Metadata-Version: 2.1\nName: {installed.name}\nVersion: {installed.version}\n"
            yield f"{directory}/METADATA", fields
            yield f"{directory}/entry_points.txt", installed.read_text("entry_points.txt") or ""
