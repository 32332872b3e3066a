import os
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from litefs_django.checks import machine
from litefs_django.checks.machine import check_volume
from litefs_django.conf import directories
from litefs_django.conf.directories import owner_problem
from litefs_django.litefs.install import requirements
from litefs_django.litefs.install.requirements import Requirement
from tests.support.machine import free_ports
from tests.support.messages import CANNOT_CREATE
from tests.unit.configuring import ONE_NODE, OURS, Configure, ids, run


class TestDirectories:
    def paths(self, directory: Path, **changed: Path) -> dict[str, str]:
        paths = {key: directory / key for key in ("MOUNT_PATH", "DATA_PATH", "RUN_PATH")} | changed
        return {key: str(path) for key, path in paths.items()}

    @pytest.mark.parametrize("key", ["MOUNT_PATH", "DATA_PATH", "RUN_PATH"])
    def test_directory_can_be_created(self, configure: Configure, tmp_path: Path, key: str) -> None:
        (tmp_path / key).mkdir()
        configure({**ONE_NODE, **self.paths(tmp_path, **{key: tmp_path / key / "a/b"})})
        assert machine.check_directories(None) == []
        assert [path.name for path in tmp_path.rglob("*")] == [key]

    @pytest.mark.parametrize("key", ["MOUNT_PATH", "DATA_PATH", "RUN_PATH"])
    @pytest.mark.parametrize(
        ("path", "problem"),
        [
            ("file", "is not a directory"),
            ("file/below", "is not accessible (Not a directory)"),
            ("dangling", "is a symbolic link"),
            ("dangling/below", "cannot be created: {}/dangling is not a directory"),
            ("/proc/1/below", CANNOT_CREATE.format(user=0, directory="/proc/1")),
        ],
    )
    def test_unusable_directory(self, configure: Configure, tmp_path: Path, key: str, path: str, problem: str) -> None:
        (tmp_path / "file").touch()
        (tmp_path / "dangling").symlink_to("gone")
        configure({**ONE_NODE, **self.paths(tmp_path, **{key: tmp_path / path})})
        messages = machine.check_directories(None)
        if path.startswith("/proc") and os.geteuid():
            return
        (message,) = messages
        assert ids([message]) == ["E018"]
        assert message.msg.startswith(f"LITEFS[\"{key}\"]: '{tmp_path / path}' {problem.format(tmp_path)}")

    def test_link_to_directory(self, configure: Configure, tmp_path: Path) -> None:
        """MOUNT_PATH itself must not be a link: the kernel lists mounts by their real paths."""
        (tmp_path / "real").mkdir()
        for key in self.paths(tmp_path):
            (tmp_path / key).symlink_to("real")
        configure({**ONE_NODE, **self.paths(tmp_path)})
        (message,) = machine.check_directories(None)
        assert message.msg.startswith('LITEFS["MOUNT_PATH"]: ')
        assert message.msg.endswith(" is a symbolic link, not a directory.")

    def test_directory_writable_by_others(self, configure: Configure, tmp_path: Path) -> None:
        configured = self.paths(tmp_path)
        for path in configured.values():
            Path(path).mkdir()
            Path(path).chmod(0o777)
        configure({**ONE_NODE, **configured})
        assert [message.msg for message in machine.check_directories(None)] == [
            f"LITEFS[\"{key}\"]: '{configured[key]}' {owner_problem(Path(configured[key]))}."
            for key in ("RUN_PATH", "DATA_PATH", "MOUNT_PATH")
        ]

    def test_temporary_files(self, configure: Configure, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        configure(ONE_NODE)
        monkeypatch.delenv("TMPDIR", raising=False)
        assert machine.check_temporary_directory(None) == []
        # A test cannot make them read-only.
        monkeypatch.setattr(directories, "_TEMPORARY", (str(tmp_path / "gone"),))
        assert ids(machine.check_temporary_directory(None)) == ["W010"]
        monkeypatch.setenv("TMPDIR", str(tmp_path))
        assert machine.check_temporary_directory(None) == []


class TestDeployment:
    """Tests cannot remove FUSE from the machine, so they patch binary.py."""

    def test_only_with_deploy(self, configure: Configure, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
        monkeypatch.setattr(
            requirements, "missing_requirements", lambda *args: [Requirement("E012", "any words", "apt-get")]
        )
        node = {"ADDRESS": "127.0.0.1", "HTTP_PORT": free_ports(1)[0]}
        # Only root may create the default directories.
        paths = {key: str(tmp_path / key) for key in ("MOUNT_PATH", "DATA_PATH", "RUN_PATH")}
        configure({"NODE": "a", "NODES": {"a": node}, "BINARY": "/nonexistent", **paths}, default=OURS)
        assert run() == []
        assert sorted(ids(run(deploy=True))) == ["E012", "E014"]

    def test_each_requirement_has_an_id(self, configure: Configure, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(os, "geteuid", lambda: 1000)
        monkeypatch.setattr(shutil, "which", lambda program: None)
        monkeypatch.setattr(
            requirements, "_fuse_device_error", lambda: FileNotFoundError(2, "No such file or directory")
        )
        monkeypatch.setattr(requirements, "_may_mount", lambda: False)
        monkeypatch.setattr(requirements, "_has_user_allow_other", lambda: False)
        monkeypatch.setattr(requirements, "_has_name", lambda: False)
        configure({**ONE_NODE, "ALLOW_OTHER": True})
        messages = machine.check_machine(None)
        assert ids(messages) == ["E010", "E011", "E012", "E040", "E013"]
        assert messages[0].msg.startswith("This machine lacks /dev/fuse (No such file or directory)")
        assert all(message.hint for message in messages)

    def test_operating_system(self, configure: Configure, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
        """Mounts and /dev/fuse exist only on Linux."""
        (tmp_path / "db.sqlite3").touch()
        configure({**ONE_NODE, "MOUNT_PATH": str(tmp_path)}, default=OURS)
        monkeypatch.setattr(sys, "platform", "darwin")
        assert run() == []
        (message,) = machine.check_machine(None)
        assert ids([message]) == ["E016"]
        assert "darwin" in message.msg

    @pytest.mark.parametrize("user", [0, 1000])
    def test_requirements_of_user(self, configure: Configure, monkeypatch: pytest.MonkeyPatch, user: int) -> None:
        asked: list[tuple[bool, bool]] = []

        def missing(is_root: bool, allow_other: bool) -> list[Requirement]:
            asked.append((is_root, allow_other))
            return []

        monkeypatch.setattr(os, "geteuid", lambda: user)
        monkeypatch.setattr(requirements, "missing_requirements", missing)
        for allow_other in (True, False):
            configure({**ONE_NODE, "ALLOW_OTHER": allow_other})
            assert machine.check_machine(None) == []
        assert asked == [(user == 0, True), (user == 0, False)]

    def test_valid_binary(self, configure: Configure, litefs_binary: Path, tmp_path: Path) -> None:
        configure({**ONE_NODE, "BINARY": str(litefs_binary)})
        assert machine.check_binary(None) == []

    def test_missing_binary(self, configure: Configure, monkeypatch: pytest.MonkeyPatch) -> None:
        configure({**ONE_NODE, "BINARY": "/nonexistent/litefs"})
        (message,) = machine.check_binary(None)
        assert ids([message]) == ["E014"]
        assert "/nonexistent/litefs" in message.msg

    def test_wrong_version(self, configure: Configure, tmp_path: Path) -> None:
        other = tmp_path / "litefs"
        other.write_text("#!/bin/sh\necho LiteFS v0.5.11, commit=x\n")
        other.chmod(0o755)
        configure({**ONE_NODE, "BINARY": str(other)})
        (message,) = machine.check_binary(None)
        assert ids([message]) == ["E015"]
        assert "v0.5.11" in message.msg


@pytest.mark.parametrize(
    ("mounts", "warns"),
    [
        ({"/": "overlay"}, True),
        ({"/": "overlay", "/data": "ext4"}, False),
        ({"/": "overlay", "/data/other": "ext4"}, True),
        ({"/": "ext4"}, False),
    ],
)
def test_volume(
    configure: Callable[..., None], monkeypatch: pytest.MonkeyPatch, tmp_path: Path, mounts: dict[str, str], warns: bool
) -> None:
    """A file stands in for the mount table. tests/system/deploy/test_containers.py has Docker's."""
    (tmp_path / "mounts").write_text(
        "".join(f"1 1 0:1 / {path} rw - {kind} none rw\n" for path, kind in mounts.items())
    )
    monkeypatch.setattr("litefs_django.system.mount_table.MOUNTINFO", tmp_path / "mounts")
    configure({"DATA_PATH": "/data/litefs"})
    assert [message.id for message in check_volume(None)] == (["litefs_django.W013"] if warns else [])
