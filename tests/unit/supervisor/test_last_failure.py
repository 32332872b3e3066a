"""The stored reason of a failure. tests/cluster/run/test_last_failure.py has a real node."""

import os
import time
from pathlib import Path

import pytest

from litefs_django.supervisor import last_failure
from litefs_django.supervisor.processes.output import Output
from litefs_django.system.errors import ProcessFailed


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv(last_failure.VARIABLE, str(tmp_path / "failure"))
    return tmp_path / "failure"


@pytest.mark.parametrize(
    ("reason", "stored"),
    [
        ("The key a/b+c=d is wrong, as is a%2Fb%2Bc%3Dd.", "The key *** is wrong, as is ***."),
        ("sftp://me:p@ss@host/backup refuses.", "sftp://***@host/backup refuses."),
        ("GET /a?region=eu-1&X-Amz-Signature=f00&b=1", "GET /a?region=eu-1&X-Amz-Signature=***&b=1"),
        ("s3://my-bucket has 1 error", "s3://my-bucket has 1 error"),
    ],
)
def test_no_secret_is_stored(path: Path, monkeypatch: pytest.MonkeyPatch, reason: str, stored: str) -> None:
    for name, value in {"AWS_SECRET_ACCESS_KEY": "a/b+c=d", "BUCKET": "my-bucket", "USE_AUTH": "1"}.items():
        monkeypatch.setenv(name, value)
    last_failure.record(reason)
    assert path.read_text().splitlines()[1:] == [stored]
    assert path.stat().st_mode & 0o777 == 0o600


def test_an_error_survives_a_file_that_cannot_be_written(path: Path) -> None:
    path.mkdir()
    with pytest.raises(KeyError), last_failure.recording():
        raise KeyError


def test_the_reason_stays_until_the_node_has_run_for_a_while(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    last_failure.record("A reason.")
    recovery = last_failure.Recovery()
    for now, is_running in ((0, False), (60, True), (65, False), (66, True), (75, True)):
        monkeypatch.setattr(time, "monotonic", lambda now=now: now)
        recovery.update(is_running=is_running)
    assert path.exists()
    monkeypatch.setattr(time, "monotonic", lambda: 76)
    recovery.update(is_running=True)
    assert not path.exists()


@pytest.mark.parametrize(
    ("printed", "reason"),
    [
        ("Traceback:\n  File a\n    b()\nKeyError: 1", ["Traceback:", "KeyError: 1"]),
        ("INFO mounting\nERROR: no fuse\nINFO exiting\n", ["no fuse"]),
        ("".join(f"{number}\n" for number in range(100)), ["95", "96", "97", "98", "99"]),
    ],
    ids=["traceback", "levels", "long"],
)
def test_the_reason_has_the_last_lines_of_the_process(tmp_path: Path, printed: str, reason: list[str]) -> None:
    with (tmp_path / "log").open("w") as log:
        output = Output("web1", log.fileno())
        for name, text in (("recover", printed), ("lease", "ERROR unrelated\n")):
            with os.fdopen(output.open(name), "w") as pipe:
                pipe.write(text)
        output.close(timeout=30)
    assert output.explain(ProcessFailed("It failed.", "recover")).splitlines() == ["It failed.", *reason]
