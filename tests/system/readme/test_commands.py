"""The commands under "Run it" and "Test it", as the README has them, on a Debian that has only apt."""

import os
import re
from collections.abc import Iterator

import pytest

from tests.support.machine import ROOT
from tests.support.requirements import require, require_program
from tests.system.deploy.machines import directory_for_disks
from tests.system.readme.bare_debian import BareDebian, Result

DEMO, TEST = re.findall(r"^## (?:Run|Test) it\n\n    (.+)\n\n", (ROOT / "README.md").read_text(), re.MULTILINE)
# The whole set-up, and then only the first of tox's environments.
SET_UP = f"{TEST} -e machine"


@pytest.fixture
def debian() -> int:
    return 13


@pytest.fixture
def bare(debian: int) -> Iterator[BareDebian]:
    require("only root can start containers" if os.geteuid() else None)
    for program in ("micromamba", "mmdebstrap", "systemd-nspawn"):
        require_program(program)
    with directory_for_disks() as directory:
        yield BareDebian(directory, debian)


def announced(result: Result) -> set[str]:
    """Return the packages that the command has said it installs."""
    return set(" ".join(re.findall(r"^Installing Debian's packages.*:(.*)", result.output, re.MULTILINE)).split())


def assert_refused(bare: BareDebian, command: str, *names: str, user: str) -> None:
    """Check that the command fails with these names, and changes nothing."""
    before = bare.packages(), set(bare.sources.iterdir())
    result = bare.run(command, user=user)
    assert result.code == 1
    assert [name for name in names if name not in result.output] == []
    assert (bare.packages(), set(bare.sources.iterdir())) == before


def test_the_demo_as_root(bare: BareDebian) -> None:
    bare.remove_sudo()
    bare.share_go_caches()
    assert not bare.packages() & {"ca-certificates", "fuse3", "git", "python3"}
    result = bare.run(f"{DEMO} --check", user="root")
    assert result.code == 0
    assert re.search(r"^ok +kill all processes", result.output, re.MULTILINE)
    assert {"fuse3", "python3-venv"} <= announced(result) <= bare.packages()


def test_the_set_up_with_sudo(bare: BareDebian) -> None:
    # `python3 -m venv` leaves this behind if python3-venv is missing.
    bare.run("mkdir -p .venv/bin && ln -s /usr/bin/python3 .venv/bin/python", user="user")
    failed = bare.run(f"UV_PYTHON_DOWNLOADS=never {SET_UP}", user="user")
    assert failed.code == 1
    assert failed.output.splitlines()[-1].startswith("uv cannot install Python 3.14. Put python3.14 on PATH")
    assert {"fuse3", "python3-venv", "sqlite3"} <= announced(failed) <= bare.packages()

    assert bare.run(SET_UP, user="user").code == 0
    assert bare.run(".tox/machine/bin/python --version", user="user").output.startswith("Python 3.14.")
    assert {path.lstat().st_uid for path in bare.sources.rglob("*")} == {bare.sources.stat().st_uid}
    assert bare.path("/etc/mtab").is_symlink()  # or the user could not unmount

    bare.remove_sudo()
    again = bare.run(SET_UP, user="user")
    assert again.code == 0
    assert "Installing" not in again.output

    # Without the script, tox installs no package, and ends before its other environments.
    bare.path("/usr/bin/fusermount3").unlink()
    assert_refused(bare, ".venv/bin/tox run", "fuse3", user="user")
    assert not (bare.sources / ".tox/lint").exists()


def test_refusals(bare: BareDebian) -> None:
    assert bare.fuse is not None
    bare.fuse.chmod(0o600)
    assert_refused(bare, DEMO, "chmod 666 /dev/fuse", user="user")
    bare.fuse.chmod(0o666)

    bare.remove_sudo()
    assert_refused(bare, DEMO, "apt-get install", "fuse3", "python3-venv", user="user")

    bare.path("/usr/lib/os-release").write_text("ID=fedora\n")
    assert_refused(bare, DEMO, "Python 3", "fusermount3", user="root")
    assert_refused(bare, TEST, "Python 3", "fusermount3", "sqlite3", user="root")

    bare.options.append("--drop-capability=CAP_SYS_ADMIN")
    assert_refused(bare, TEST, "--cap-add SYS_ADMIN", user="root")

    bare.fuse = None
    assert_refused(bare, TEST, "modprobe fuse", "--device /dev/fuse", user="root")


@pytest.mark.exhaustive
@pytest.mark.parametrize("debian", [12])
def test_the_demo_with_sudo_and_without_caches(bare: BareDebian) -> None:
    assert bare.run(f"{DEMO} --check", user="user").code == 0


@pytest.mark.exhaustive
def test_the_tests_with_sudo_on_python_315(bare: BareDebian) -> None:
    """`.ci/run` runs them as root, on Python 3.14."""
    bare.install_python("3.15")
    result = bare.run(TEST, user="user")
    assert "Tested with Python 3.15." in result.output
    assert result.code == 0
    reasons = re.findall(r"^SKIPPED \[\d+\] tests/(?!unit/)\S+ (.*)", result.output, re.MULTILINE)
    assert [reason for reason in reasons if not reason.startswith("only root")] == []
