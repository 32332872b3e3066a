"""What is asked of a directory. Full disks: tests/faults/test_full_nodes.py."""

from pathlib import Path

import pytest

from litefs_django.conf.directories import directory_problem, is_disk_full, owner_problem, temporary_directory


def test_a_file_system_that_does_not_tell_its_size_is_not_full() -> None:
    """Such as one of FUSE that leaves statfs out, or /proc."""
    assert not is_disk_full(Path("/proc"))


class TestInaccessible:
    """A name that is too long stands for EACCES, which root never gets."""

    @pytest.mark.parametrize("may_be_link", [True, False])
    def test_directory(self, tmp_path: Path, may_be_link: bool) -> None:
        problem = directory_problem(tmp_path / ("x" * 256), may_be_link=may_be_link)
        assert problem == "is not accessible (File name too long)"

    def test_tmpdir(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.delenv("TMPDIR", raising=False)
        fallback = temporary_directory()
        monkeypatch.setenv("TMPDIR", str(tmp_path / ("x" * 256)))
        assert temporary_directory() == fallback


class TestOwner:
    """Directories that another user could change or replace."""

    def test_parent_that_others_can_write_to(self, tmp_path: Path) -> None:
        shared, path = tmp_path / "shared", tmp_path / "shared" / "a" / "data"
        path.mkdir(parents=True)
        assert owner_problem(path) == ""
        shared.chmod(0o777)
        expected = f"is not safe: other users can write to {shared}. Run: chmod go-w {shared}"
        assert owner_problem(path) == expected
        assert owner_problem(shared / "missing") == expected
        (tmp_path / "link").symlink_to(shared / "a")
        assert owner_problem(tmp_path / "link" / "data") == expected

    def test_own_group(self, tmp_path: Path) -> None:
        """Many systems create such directories (umask 002)."""
        tmp_path.chmod(0o775)
        assert owner_problem(tmp_path) == ""

    def test_sticky_directory(self, tmp_path: Path) -> None:
        """As /tmp, where only an owner can rename a file."""
        (tmp_path / "data").mkdir()
        tmp_path.chmod(0o1777)
        assert owner_problem(tmp_path / "data") == ""
        assert owner_problem(tmp_path).endswith(f"chmod go-w {tmp_path}")
