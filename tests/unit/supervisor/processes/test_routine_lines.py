"""The messages are those of LiteFS's source. tests/cluster/run/test_start.py reads the log of a real one."""

import os
from pathlib import Path

import pytest

from litefs_django.supervisor.processes.output import Output
from litefs_django.supervisor.processes.routine_lines import RoutineLines

NODE = "5C1F09A7D3E2B846: "
LOST = f"{NODE}disconnected from primary with error, retrying: "
REFUSED = f"{LOST}connect to primary: Post \"http://a/stream\": dial tcp: connect: connection refused ('http://a')"
NO_BACKUP = "no backup client configured, skipping"


@pytest.mark.parametrize(
    ("message", "is_routine"),
    [
        (REFUSED, True),
        ("error invalidating .lag cache: invalid argument", True),
        (f"{LOST}next frame: unexpected EOF", True),
        (f"{NODE}cannot acquire lease or find primary, retrying: no primary", True),
        (f'{NODE}existing primary found (web2), connecting as replica to "http://a"', True),
        (f"{LOST}process ltx stream frame: write ltx file: no space left on device", False),
        (f"{LOST}process ltx stream frame: apply ltx: unexpected EOF", False),
        (f"{LOST}cannot stream from primary with a different cluster id: A <> B", False),
        (f"{NODE}cannot acquire lease or find primary, retrying: Unexpected response code: 403", False),
        (f"{NODE}state change recovery error (replica): input/output error", False),
        ('wal-sync: wal salt mismatch on "db", removing wal', False),
        ("client preapply checksum mismatch for txid 0000000000000005, writing snapshot", False),
        (f"{NO_BACKUP}: something new", False),
    ],
)
def test_errors_and_unknown_lines_are_not_routine(message: str, is_routine: bool) -> None:
    assert RoutineLines().classify(message, 0) == ("DEBUG" if is_routine else "INFO")


def test_only_lasting_retries_are_shown() -> None:
    lines = RoutineLines()
    seconds = [*range(5), *range(100, 170), *range(300, 305)]
    assert [second for second in seconds if lines.classify(REFUSED, second) == "INFO"] == [130, 160]


@pytest.mark.parametrize(("target", "level"), [("terminal", None), ("verbose", " DEBUG "), ("journal", "<7>")])
def test_only_the_display_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, target: str, level: str | None
) -> None:
    lines = [f'level=INFO msg="{NO_BACKUP}"'.encode(), b'level=DEBUG msg="enabled in litefs.yml"']
    watched: list[bytes] = []
    log = tmp_path / "log"
    with log.open("wb") as file:
        if target == "journal":
            monkeypatch.setenv("JOURNAL_STREAM", f"{log.stat().st_dev}:{log.stat().st_ino}")
        output = Output("web1", file.fileno(), is_verbose=target == "verbose")
        for pipe in (output.open("litefs", watched.append), output.open("primary-1")):
            os.write(pipe, b"\n".join(lines))
            os.close(pipe)
        output.close(30)
    text = log.read_text()
    assert watched == lines
    assert f"primary-1 | {NO_BACKUP}" in text
    assert "litefs | enabled in litefs.yml" in text
    if level:
        assert f"{level}web1 litefs | {NO_BACKUP}" in text
    else:
        assert f"litefs | {NO_BACKUP}" not in text
