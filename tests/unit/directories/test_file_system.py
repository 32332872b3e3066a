"""Orders of calls that a real mount shows only by chance, so these tests call the methods in place of libfuse."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from litefs_django.directories.open_file import OpenFile
from litefs_django.directories.store import Store
from tests.unit.directories.conftest import content_of

pytestmark = pytest.mark.usefixtures("libfuse")


def test_a_late_release_does_not_save_what_the_next_open_has_truncated(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    from litefs_django.directories.file_system import FileSystem

    monkeypatch.setattr("mfusepy.fuse_get_context", lambda: (os.getuid(), os.getgid(), os.getpid()))
    files = FileSystem(store, Path("/media"), lambda: None)
    first = SimpleNamespace(flags=os.O_WRONLY | os.O_TRUNC)
    second = SimpleNamespace(flags=os.O_WRONLY | os.O_TRUNC)
    files.create("/a", 0o644, first)
    files.write(None, b"old", 0, first)
    files.flush(None, first)
    truncate = OpenFile.truncate

    def truncate_and_release(file: OpenFile, size: int) -> None:
        truncate(file, size)
        files.release(None, first)  # close() does not wait for this

    monkeypatch.setattr(OpenFile, "truncate", truncate_and_release)
    files.open("/a", second)
    assert content_of(store, "/a") == b"old"
    files.release(None, second)
