import re
from pathlib import Path

import pytest

import litefs_django
from litefs_django.system.paths import exists


def test_an_error_does_not_mean_that_a_file_is_missing(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    assert exists(tmp_path / "file")
    assert not exists(tmp_path / "other")
    assert not exists(tmp_path / "file" / "other")
    with pytest.raises(OSError, match="File name too long"):
        exists(tmp_path / ("x" * 300))


def test_the_package_does_not_ask_pathlib() -> None:
    package = Path(litefs_django.__file__).parent
    users = {file.name for file in package.rglob("*.py") if re.search(r"(?<!Path)\.exists\(\)", file.read_text())}
    # These call QuerySet.exists().
    assert users == {
        "views.py",
        "moved_uploads.py",
        "storage.py",
        "task_worker.py",
        "resumable.py",
    }
