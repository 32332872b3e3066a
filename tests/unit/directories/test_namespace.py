from __future__ import annotations

import os

import pytest

from litefs_django.directories.namespace import Namespace
from litefs_django.directories.open_file import OpenFile
from litefs_django.directories.store import Store
from tests.unit.directories.conftest import content_of


def create(store: Store, flags: int) -> OpenFile:
    """Each call has the names of another node."""
    return Namespace(store).open("/a", 1, os.O_CREAT | os.O_WRONLY | flags, 0o644)


def test_two_nodes_touch_a_new_file(store: Store) -> None:
    touched = create(store, 0)
    exclusive = create(store, os.O_EXCL)
    overwritten = create(store, 0)
    overwritten.write(b"late", 0)
    first = create(store, 0)
    first.write(b"first", 0)
    first.save()
    first.close()
    touched.save()
    for file in (exclusive, overwritten):
        with pytest.raises(FileExistsError):
            file.save()
    assert content_of(store, "/a") == b"first"
    assert touched.entry.content == first.entry.content, "it is not stored again"
