"""Litestream, which restores the backups."""

from __future__ import annotations

from pathlib import Path

from tests.machine import from_conda_forge


def litestream() -> Path:
    return from_conda_forge("litestream", "litestream")
