import os
import signal
import stat
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from litefs_django.system.atomic_file import AtomicFile
from tests.support.messages import BEING_WRITTEN


def test_put(tmp_path: Path) -> None:
    (tmp_path / "whole").write_text("precious")
    with AtomicFile(tmp_path / "whole") as part:
        assert part.path.parent == tmp_path
        assert part.path.read_bytes() == b""
        assert stat.S_IMODE(part.path.stat().st_mode) == 0o600
        part.path.write_text("new")
        assert (tmp_path / "whole").read_text() == "precious"
        part.put(tmp_path / "whole")
        assert (tmp_path / "whole").read_text() == "new"
    assert os.listdir(tmp_path) == ["whole"]


@pytest.mark.parametrize("error", [None, ValueError, KeyboardInterrupt])
def test_file_is_removed_after_the_block(tmp_path: Path, error: type[BaseException] | None) -> None:
    def fill() -> None:
        with AtomicFile(tmp_path / "whole") as part:
            part.path.write_text("half")
            if error is not None:
                raise error

    if error is None:
        fill()
    else:
        with pytest.raises(error):
            fill()
    assert os.listdir(tmp_path) == []


def test_only_one_process_at_a_time(tmp_path: Path) -> None:
    """The write opens and closes the file, as SQLite does. That would drop a POSIX lock."""
    with AtomicFile(tmp_path / "whole") as part:
        part.path.write_text("half")
        with (
            pytest.raises(OSError, match=rf"{BEING_WRITTEN}: .*whole"),
            AtomicFile(tmp_path / "whole"),
        ):
            pass
        assert part.path.read_text() == "half"


def test_file_of_a_killed_process_is_reused(tmp_path: Path) -> None:
    target = tmp_path / "whole"
    code = (
        "import sys, time; from pathlib import Path; from litefs_django.system.atomic_file import AtomicFile\n"
        f"with AtomicFile(Path({str(target)!r})) as part:\n"
        "    part.path.write_text('half'); print('begun', flush=True); time.sleep(60)"
    )
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        with pytest.raises(OSError, match="another process"), AtomicFile(target):
            pass
        process.send_signal(signal.SIGKILL)
        process.wait()
    with AtomicFile(target) as part:
        assert part.path.read_bytes() == b""
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize(("link", "error"), [(os.symlink, "symbolic"), (os.link, "may belong to another user")])
def test_links_are_rejected(tmp_path: Path, link: Callable[[Path, Path], None], error: str) -> None:
    part = AtomicFile(tmp_path / "whole")
    (tmp_path / "other").write_text("precious")
    link(tmp_path / "other", part.path)
    with pytest.raises(OSError, match=error), part:
        pass
    assert (tmp_path / "other").read_text() == "precious"


def test_missing_directory(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError), AtomicFile(tmp_path / "nowhere" / "whole"):
        pass
