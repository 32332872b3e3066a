"""Litestream, which restores the backups."""

import subprocess
from datetime import UTC, datetime
from pathlib import Path

from tests.support.machine import from_conda_forge


def litestream() -> Path:
    return from_conda_forge("litestream", "litestream")


def litestream_restore(url: str, target: Path, at: float | None = None) -> bytes:
    target.unlink(missing_ok=True)
    moment = [] if at is None else ["-timestamp", datetime.fromtimestamp(at, UTC).isoformat()]
    subprocess.run([litestream(), "restore", *moment, "-o", target, url], check=True)
    return target.read_bytes()
