from collections.abc import Sequence
from pathlib import Path

import pytest

from litefs_django.litefs.install import binary


def script(path: Path, code: str, mode: int = 0o755) -> Path:
    path.write_text(f"#!/bin/sh\n{code}\n")
    path.chmod(mode)
    return path


@pytest.fixture
def places(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Sequence[Path]:
    """The paths that `binary.find` searches, in order; all of them empty. The last one is on PATH."""
    paths = [tmp_path / name / "litefs" for name in ("bundled", "installed", "path")]
    for path in paths:
        path.parent.mkdir()
    monkeypatch.setattr(binary, "BUNDLED", paths[0])
    monkeypatch.setattr(binary, "installed_path", lambda: paths[1])
    monkeypatch.setenv("PATH", str(paths[2].parent))
    return paths
