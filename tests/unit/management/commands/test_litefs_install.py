import shutil
from io import StringIO
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command
from pytest_django import Settings

from litefs_django.litefs.install import binary, build, requirements
from litefs_django.litefs.install.requirements import Requirement
from litefs_django.system.errors import BinaryError


def install(verbosity: int = 1) -> tuple[str, str]:
    """Run `manage.py litefs_install` and return its stdout and stderr."""
    stdout, stderr = StringIO(), StringIO()
    call_command("litefs_install", verbosity=verbosity, no_color=True, stdout=stdout, stderr=stderr)
    return stdout.getvalue(), stderr.getvalue()


def other_release(path: Path) -> Path:
    """Create a script that prints the version of another LiteFS release."""
    path.write_text("#!/bin/sh\necho LiteFS v0.5.11, commit=63eab52\n")
    path.chmod(0o755)
    return path


@pytest.fixture
def missing(monkeypatch: pytest.MonkeyPatch) -> list[Requirement]:
    """The requirements that this machine appears to lack; none by default."""
    found: list[Requirement] = []
    monkeypatch.setattr(requirements, "missing_requirements", lambda is_root, allow_other: found)
    return found


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The path that LiteFS is built at. Neither this file nor a bundled LiteFS exists."""
    monkeypatch.setattr(binary, "BUNDLED", tmp_path / "bundled")
    monkeypatch.setattr(binary, "installed_path", lambda: tmp_path / "installed")
    return tmp_path / "installed"


@pytest.fixture
def no_build(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(target: Path, progress: object) -> None:
        raise AssertionError("unexpected build")

    monkeypatch.setattr(build, "build", refuse)


@pytest.fixture
def configured(settings: Settings, tmp_path: Path) -> Path:
    """The path in LITEFS["BINARY"]. The file does not exist."""
    settings.LITEFS = {**settings.LITEFS, "BINARY": str(tmp_path / "configured")}
    return tmp_path / "configured"


@pytest.mark.usefixtures("no_build", "missing")
def test_finds_the_configured_binary(configured: Path, litefs_binary: Path) -> None:
    configured.symlink_to(litefs_binary)
    assert install() == (f"LiteFS v0.5.14: {configured}\nThis machine can run it.\n", "")
    assert install(verbosity=0) == ("", "")


@pytest.mark.usefixtures("missing")
@pytest.mark.slow
def test_builds_the_configured_binary_if_missing(configured: Path) -> None:
    first, *_, found, requirements = install()[0].splitlines()
    assert first.startswith("Building LiteFS v0.5.14 for linux/")
    assert found == f"LiteFS v0.5.14: {configured}"
    assert [found, requirements] == install()[0].splitlines()
    binary.verify(configured)


@pytest.mark.usefixtures("no_build")
def test_never_replaces_the_configured_binary(configured: Path) -> None:
    before = other_release(configured).read_bytes()
    with pytest.raises(CommandError, match=rf"{configured} is not LiteFS v0\.5\.14: .* printed 'LiteFS v0\.5\.11") as e:
        install()
    assert e.value.returncode == 1
    assert configured.read_bytes() == before


@pytest.mark.usefixtures("no_build", "installed")
def test_never_replaces_the_bundled_binary() -> None:
    other_release(binary.BUNDLED)
    with pytest.raises(CommandError, match=f"{binary.BUNDLED} is not LiteFS"):
        install()


def test_built_binary_is_found_before_path(
    installed: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, missing: list[Requirement], litefs_binary: Path
) -> None:
    """A copy stands in for the build, which `test_builds_the_configured_binary_if_missing` runs."""
    monkeypatch.setattr(build, "build", lambda target, progress: shutil.copy(litefs_binary, target))
    missing.append(Requirement("E012", "fusermount3", "apt-get install fuse3"))
    (tmp_path / "bin").mkdir()
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=":")
    on_path = other_release(tmp_path / "bin" / "litefs")
    assert binary.find(None) == on_path
    for _ in range(2):
        assert install()[0].endswith(
            f"LiteFS v0.5.14: {installed}\nThis machine lacks:\n- fusermount3: apt-get install fuse3\n"
        )
        assert binary.find(None) == installed
        binary.verify(installed)
        # The second run replaces an outdated build.
        other_release(installed)


def test_failed_build(installed: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")

    def fail(target: Path, progress: object) -> None:
        raise BinaryError("there is no Go")

    monkeypatch.setattr(build, "build", fail)
    with pytest.raises(CommandError, match="there is no Go") as caught:
        install()
    assert caught.value.returncode == 1


@pytest.mark.usefixtures("no_build", "missing")
def test_warns_if_litefs_is_disabled(settings: Settings, installed: Path, litefs_binary: Path) -> None:
    settings.LITEFS = {"ENABLED": False, "BINARY": str(litefs_binary)}
    stdout, stderr = install()
    assert f"LiteFS v0.5.14: {litefs_binary}" in stdout
    assert 'LITEFS["ENABLED"] is False' in stderr


def test_works_with_invalid_settings(settings: Settings, installed: Path, litefs_binary: Path) -> None:
    """A machine that builds an image is not one of the NODES."""
    installed.symlink_to(litefs_binary)
    settings.LITEFS = {**settings.LITEFS, "NODE": "build-machine"}
    stdout, stderr = install()
    assert stdout.startswith(f"LiteFS v0.5.14: {installed}\n")
    assert 'ignoring LITEFS["BINARY"] and LITEFS["ALLOW_OTHER"]' in stderr
    assert "build-machine" in stderr


@pytest.mark.usefixtures("no_build")
@pytest.mark.parametrize(
    ("uid", "setting", "expected"), [(0, None, (True, False)), (0, True, (True, True)), (1000, True, (False, True))]
)
def test_requirements_of_this_user(
    configured: Path,
    litefs_binary: Path,
    monkeypatch: pytest.MonkeyPatch,
    settings: Settings,
    uid: int,
    setting: bool | None,
    expected: tuple[bool, bool],
) -> None:
    configured.symlink_to(litefs_binary)
    settings.LITEFS = {**settings.LITEFS} if setting is None else {**settings.LITEFS, "ALLOW_OTHER": setting}
    monkeypatch.setattr("os.geteuid", lambda: uid)
    arguments = []

    def missing_requirements(is_root: bool, allow_other: bool) -> list[Requirement]:
        arguments.append((is_root, allow_other))
        return []

    monkeypatch.setattr(requirements, "missing_requirements", missing_requirements)
    install()
    assert arguments == [expected]
