"""machine.sh with the real apt, which has its own state, and repositories in directories. Nothing is installed."""

import fcntl
import os
import re
import subprocess
from pathlib import Path

import pytest

from litefs_django.deploy.machines.machine import SCRIPT
from tests.support.caddy import CADDY_VERSION
from tests.support.requirements import require_program
from tests.unit.deploy.disk import write

pytestmark = pytest.mark.slow

MAJOR, MINOR, PATCH = map(int, CADDY_VERSION.split("."))
EARLIER = f"{MAJOR}.{MINOR}.0"
LATER = f"{MAJOR}.{MINOR}.{PATCH + 1}"
NEXT_MINOR = f"{MAJOR}.{MINOR + 1}.0"

_OPTIONS = {
    "Dir::Cache": "cache",
    "Dir::Etc::Parts": "empty",
    "Dir::Etc::PreferencesParts": "pins",
    "Dir::Etc::SourceList": "sources.list",
    "Dir::Etc::SourceParts": "empty",
    "Dir::State": "state",
    "Dir::State::status": "dpkg/status",
}
_STUBS = """
cd "$1"; CADDY_PINS=$1/pins/caddy; UNITS=$1; SHARED=$1/shared
systemctl() { false; }; sync() { :; }
quietly() { echo "${*: -1}"; }
convert_caddy_storage() { echo converted; }
add_caddy_repository() { fail "needs the repository"; }
"""
_FIELDS = "Package: caddy\nVersion: {}\nArchitecture: all\nMaintainer: a\nDescription: a\n"


class Apt:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        for name in ("cache/archives/partial", "dpkg/updates", "empty", "pins", "state/lists/partial"):
            (directory / name).mkdir(parents=True)
        options = "".join(f'{name} "{directory}/{path}";\n' for name, path in _OPTIONS.items())
        options += 'APT::Sandbox::User "root";\n'
        source = f"deb [trusted=yes] copy:{directory}/repository ./\n"
        write(directory, {"apt.conf": options, "sources.list": source, "dpkg/status": ""})
        self.offer(CADDY_VERSION)

    def offer(self, *versions: str) -> None:
        entries = [f"{_FIELDS.format(version)}Filename: ./{version}.deb\nSize: 1\n" for version in versions]
        write(self.directory, {"repository/Packages": "\n".join(entries)})

    def pretend_installed(self, version: str, selection: str = "install") -> None:
        write(self.directory, {"dpkg/status": f"{_FIELDS.format(version)}Status: {selection} ok installed\n"})

    def run(self, script: str) -> subprocess.CompletedProcess[str]:
        variables = {"APT_CONFIG": f"{self.directory}/apt.conf", "DPKG_ADMINDIR": f"{self.directory}/dpkg"}
        command = ["bash", "--norc", "-c", f"{SCRIPT}{_STUBS}{script}", "bash", self.directory]
        return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)


@pytest.fixture
def apt(tmp_path: Path) -> Apt:
    require_program("apt-get")
    return Apt(tmp_path)


def test_the_lists_are_updated_once_their_lock_is_free(apt: Apt) -> None:
    with (apt.directory / "state/lists/lock").open("w") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        ended = apt.run("sleep() { SECONDS=$((SECONDS + 400)); }; update_package_lists")
        assert ended.returncode == 1
        assert f"held by process {os.getpid()}" in ended.stderr
        assert ended.stderr.endswith("has held apt's lock for 10 minutes. Run this again once it has ended.\n")

        # A new file has no lock.
        ended = apt.run("sleep() { echo waited; rm state/lists/lock; }; update_package_lists; offered_caddy")
    assert ended.stdout.split() == ["waited", CADDY_VERSION]


def test_a_failing_source_is_reported_without_a_wait(apt: Apt) -> None:
    with (apt.directory / "sources.list").open("a") as sources:
        sources.write(f"deb copy:{apt.directory}/missing ./\n")
    ended = apt.run("sleep() { exit 1; }; update_package_lists; offered_caddy")
    assert ended.stdout.split() == [CADDY_VERSION]
    assert "/missing" in ended.stderr


@pytest.mark.parametrize(("ends_at", "waits_until"), [(0, 100), (300, 300), (5000, 600)])
def test_cloud_init_gets_ten_minutes_from_the_boot(apt: Apt, ends_at: int, waits_until: int) -> None:
    script = f"""
        now=100
        seconds_since_boot() {{ echo $now; }}
        sleep() {{ now=$((now + 100)); }}
        systemctl() {{ ((now >= {ends_at})) || echo "7 cloud-final.service start waiting"; }}
        apt-get() {{ echo $now > updated; }}
        update_package_lists; cat updated
    """
    assert int(apt.run(script).stdout) == waits_until


@pytest.mark.parametrize(
    ("installed", "printed"),
    [("2.6.2-5", ["converted", f"caddy={LATER}"]), (EARLIER, [f"caddy={LATER}"]), (CADDY_VERSION, [])],
)
def test_a_deploy_installs_a_caddy_of_the_tested_minor_version(apt: Apt, installed: str, printed: list[str]) -> None:
    apt.offer(CADDY_VERSION, LATER, NEXT_MINOR)
    apt.pretend_installed(installed)
    ended = apt.run("install_caddy")
    assert (ended.returncode, ended.stdout.split()) == (0, printed), ended.stderr


def test_no_untested_caddy_is_installed(apt: Apt) -> None:
    apt.offer(EARLIER, NEXT_MINOR)
    assert apt.run("install_caddy").stderr.endswith("needs the repository\n")
    apt.pretend_installed(CADDY_VERSION)
    ended = apt.run("update_caddy; apt-get --simulate upgrade")
    assert ended.returncode == 0
    assert NEXT_MINOR not in ended.stdout


def test_a_held_caddy_that_is_too_old(apt: Apt) -> None:
    apt.pretend_installed(EARLIER, "hold")
    assert 'Run "apt-mark unhold caddy"' in apt.run("install_caddy").stderr


@pytest.mark.parametrize("timer", ["install_update_timer", "install_order_timer"])
def test_the_script_of_a_timer_has_all_that_it_uses(apt: Apt, timer: str) -> None:
    script = apt.run(f'update() {{ [[ $2 != "$SHARED"/* ]] || cat "$1"; }}; update_time() {{ :; }}; {timer}').stdout
    functions = set(re.findall(r"^(\w+_\w+)\(\)", SCRIPT, re.MULTILINE))
    variables = set(re.findall(r"^([A-Z_]+)=", SCRIPT, re.MULTILINE))
    assert functions & set(re.findall(r"\w+", script)) == functions & set(re.findall(r"(?m)^(\w+) \(\)", script))
    assert variables & set(re.findall(r"\$\{?(\w+)", script)) <= set(re.findall(r"(?m)^declare -. (\w+)", script))
