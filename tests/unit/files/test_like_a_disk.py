"""The same calls on Django's FileSystemStorage and on the deployed storage.

litefs_django/files/DESIGN.md has the exceptions for names, and "DatabaseStorage" in docs/howto/files.md the others.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import patch
from urllib.parse import unquote, urlsplit

import pytest
from django.core.exceptions import SuspiciousFileOperation
from django.core.files.base import ContentFile
from django.core.files.storage import FileSystemStorage, Storage
from django.core.files.uploadedfile import SimpleUploadedFile
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from litefs_django.files.deployed_storage import DeployedStorage
from litefs_django.files.models import MediaFile
from tests.unit.files.deployed_site import deployed, download, form_for

pytestmark = pytest.mark.slow

ERROR = "an error"
ODD = ["", ".", "..", "A", "a0", ".env", "c.tar.gz", "ü ?#%41+:;", "x\ny", "x\n", "x\\y", "\0", "é" * 128, "n" * 95]
parts = st.sampled_from(["a", "b.txt"]) | st.sampled_from(ODD) | st.text(max_size=3)
names = st.lists(parts, min_size=1, max_size=3).map("/".join)
contents = st.sampled_from([b"", b"one\r\ntwo\n", "zażółć".encode()]) | st.binary(max_size=9)
# An integer stands for the name of a file that was saved.
targets = st.integers(0, 9) | names

SPELLINGS: dict[str, Callable[[Storage, str], Any]] = {
    "name": lambda storage, name: name,
    "pathlib": lambda storage, name: Path(name),
    "dot": lambda storage, name: f"./{name}",
    "detour": lambda storage, name: f"other/../{name}",
    "two slashes": lambda storage, name: name.replace("/", "//"),
    "last slash": lambda storage, name: f"{name}/",
    "directory": lambda storage, name: os.path.dirname(name),
    "MEDIA_ROOT": lambda storage, name: f"{FileSystemStorage().location}/{name}",
    "path()": lambda storage, name: storage.path(name),
}
spellings = st.sampled_from(list(SPELLINGS))


def outcome(call: Callable[[Storage], Any], storage: Storage) -> Any:
    try:
        return call(storage)
    except (OSError, ValueError, NotImplementedError, SuspiciousFileOperation):
        return ERROR


def files_in(storage: Storage, directory: str = "") -> dict[str, bytes]:
    directories, files = storage.listdir(directory)
    found = {}
    for name in files:
        with storage.open(directory + name) as file:
            found[directory + name] = file.read()
    for name in directories:
        found |= files_in(storage, f"{directory}{name}/")
    return found


class Comparison(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.disk = FileSystemStorage()
        self.database = DeployedStorage()
        self.root = Path(self.disk.location)
        self.root.mkdir()
        self.saved: list[str] = []

    def teardown(self) -> None:
        shutil.rmtree(self.root)
        MediaFile.objects.all().delete()

    def both(self, call: Callable[[Storage], Any]) -> list[Any]:
        """Return both outcomes. The storages get the same random suffixes."""
        found = []
        for storage in (self.disk, self.database):
            suffixes = (f"{number:07}" for number in count(100 * len(self.saved)))
            with patch("django.core.files.storage.base.get_random_string", side_effect=suffixes):
                found.append(outcome(call, storage))
        return found

    def name(self, target: int | str) -> str:
        return self.saved[target % len(self.saved)] if isinstance(target, int) else target

    def is_file(self, name: str) -> bool:
        return outcome(lambda storage: os.path.isfile(storage.path(name)), self.disk) is True

    def call(self, target: int | str, spelling: str, method: Callable[[Storage, Any], Any]) -> list[Any]:
        name = self.name(target)
        if spelling == "path()" and not self.is_file(name):  # only an existing file has a path
            assert outcome(lambda storage: storage.path(name), self.database) == ERROR
            spelling = "name"
        return self.both(lambda storage: method(storage, SPELLINGS[spelling](storage, name)))

    def compare_new_names(self, expected: str, found: str, *, is_field: bool = False) -> None:
        if found != expected:  # a random suffix
            assert expected != ERROR
            assert expected in self.saved or is_field
            if found == ERROR:  # the suffix does not fit
                assert len(expected) - len(Path(expected).stem) + len("a_1234567") > 100
                (self.root / expected).unlink()
                return
            assert os.path.dirname(found) == os.path.dirname(expected)
            assert re.search(r"_\d{7}", found)
            (self.root / expected).rename(self.root / found)
        if found != ERROR:
            self.saved.append(found)

    @initialize()
    def first_file(self) -> None:
        self.save("a/b.txt", "name", b"first", None)

    @rule(which=targets, spelling=spellings, content=contents, max_length=st.sampled_from([None, 100]))
    def save(self, which: int | str, spelling: str, content: bytes, max_length: int | None) -> None:
        def store(storage: Storage, name: str) -> str:
            is_normalized = os.path.normpath(name) == str(name)  # only a disk counts "./" towards the length
            return storage.save(name, ContentFile(content), max_length if is_normalized else None)

        self.compare_new_names(*self.call(which, spelling, store))

    @rule(upload_to=st.sampled_from(["", "a", "a//%Y/", "./a"]), name=names, content=contents, in_form=st.booleans())
    def upload(self, upload_to: str, name: str, content: bytes, in_form: bool) -> None:
        def through_field(storage: Storage) -> str:
            form_class = form_for(storage, upload_to)
            if in_form:
                files: Any = {"file": SimpleUploadedFile(name, content)}
                paper = form_class({"title": "a"}, files).save(commit=False)
                paper._meta.get_field("file").pre_save(paper, add=True)
            else:
                paper = form_class().instance
                paper.file.save(name, ContentFile(content), save=False)
            assert paper.file.size == len(content)
            assert Path(paper.file.path).read_bytes() == content
            if storage is self.database:
                assert download(paper.file.url) == content
            return str(paper.file.name)

        expected, found = self.both(through_field)
        self.compare_new_names(expected, found, is_field=True)

    @rule(which=targets, spelling=spellings)
    def delete(self, which: int | str, spelling: str) -> None:
        expected, found = self.call(which, spelling, lambda storage, name: storage.delete(name))
        if not self.root.exists():  # an empty MEDIA_ROOT can be deleted
            self.root.mkdir()
        elif found != expected:  # no error for a name that no file can have
            assert expected == ERROR
            assert self.call(which, spelling, lambda storage, name: storage.exists(name)) == [False, False]

    @rule(which=targets, spelling=spellings)
    def look_up(self, which: int | str, spelling: str) -> None:
        exists, found = self.call(which, spelling, lambda storage, name: storage.exists(name))
        assert found == exists
        listing, found = self.call(which, spelling, lambda storage, name: list(map(sorted, storage.listdir(name))))
        assert found == ([[], []] if exists is False else listing)  # a missing directory is empty
        expected, found = self.call(
            which, spelling, lambda storage, name: (storage.size(name), storage.get_modified_time(name).tzinfo)
        )
        assert found == (expected if listing == ERROR else ERROR)  # a directory has no size

    @rule(which=targets, spelling=spellings, mode=st.sampled_from(["rb", "r", "rt"]), offset=st.integers(-12, 3))
    def read(self, which: int | str, spelling: str, mode: str, offset: int) -> None:
        def use(storage: Storage, name: str) -> list[Any]:
            with storage.open(name, mode) as file:
                seen = [file.size, file.mode, file.read(2), file.readline(), list(file), list(file.chunks(4))]
                seen += [outcome(lambda _: file.seek(offset, os.SEEK_END), storage), file.read(), file.writable()]
            with file.open():
                return [*seen, file.read()]

        expected, found = self.call(which, spelling, use)
        assert found == expected

    @rule(which=targets, mode=st.sampled_from(["w", "wb", "ab", "xb", "r+b"]))
    def open_for_writing(self, which: int | str, mode: str) -> None:
        assert outcome(lambda storage: storage.open(self.name(which), mode), self.database) == ERROR

    @rule(which=st.integers(0, 9), spelling=st.sampled_from(["name", "pathlib", "dot", "detour", "two slashes"]))
    def visit(self, which: int, spelling: str) -> None:
        name = self.name(which)
        expected, found = self.call(name, spelling, lambda storage, name: storage.url(name))
        assert unquote(urlsplit(found).path).replace("//", "/") == unquote(expected).replace("//", "/")
        if spelling == "detour":
            assert "?" not in found
            return
        assert download(found) == ((self.root / name).read_bytes() if self.is_file(name) else 404)

    @invariant()
    def same_files(self) -> None:
        for path in sorted(self.root.rglob("*"), reverse=True):  # there are no empty directories
            if path.is_dir() and not any(path.iterdir()):
                path.rmdir()
        assert files_in(self.database) == files_in(self.disk)


@pytest.mark.django_db
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("examples", [10, pytest.param(300, marks=pytest.mark.exhaustive)])
def test_same_results(tmp_path: Path, examples: int) -> None:
    # Shrinking would take minutes.
    options = settings(max_examples=examples, stateful_step_count=25, deadline=None, phases=[Phase.generate])
    with deployed(tmp_path):
        run_state_machine_as_test(Comparison, settings=options)


@pytest.mark.django_db
def test_no_upload_is_saved_without_its_suffix(tmp_path: Path) -> None:
    with deployed(tmp_path):
        comparison = Comparison()
        comparison.upload("a", "n" * 95 + "/a", b"text", in_form=False)
        assert not comparison.saved
        comparison.same_files()
