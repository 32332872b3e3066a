import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from litefs_django.directories import calls
from litefs_django.directories.store import PART_SIZE, Store
from litefs_django.directories.tree import TreeEntry
from tests.support.machine import wait_until

PARTS = 100


def test_a_change_does_not_wait_for_large_files(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """The calls are faked, because real ones would need large files to take as long."""
    names = []

    def run(directory: str, name: str, *arguments: object) -> calls.AppliedChange:
        names.append(name)
        time.sleep(0.005)
        return calls.AppliedChange(0, None)

    monkeypatch.setattr(calls, "run", run)
    entry = TreeEntry(0o100644, PARTS * PART_SIZE, 0, 0, None)
    with open(os.devnull, "rb") as file, ThreadPoolExecutor() as threads:
        for path in ("/a", "/b"):
            threads.submit(store.save, path, file.fileno(), entry, None)
        wait_until(lambda: len(names) > 4, "both files are being stored")
        before = len(names)
        store.change("make_directory", "/c", 0o755)
    assert names.index("make_directory") - before < PARTS / 2
