from __future__ import annotations

import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.deploy.machines import PROGRAMS, Machines, debian_mirror, fill_with_wheels
from tests.cluster.deploy.project import DOMAIN, Project, start_pebble
from tests.requirements import require, require_program

LOG = (
    "journalctl -u 'litefs-site*' -u caddy -o short-precise | grep -v 'health\\|readiness' | tail -n 200 | cut -c 8-330"
)


@pytest.fixture(scope="session")
def debs() -> Path:
    require("only root can start machines" if os.geteuid() else None)
    require(None if sys.version_info[:2] == (3, 11) else "the machines have Python 3.11: use tox run -e deploy")
    for program in PROGRAMS:
        require_program(program)
    return debian_mirror("site", "caddy", "ca-certificates", "curl", "fuse3", "python3-venv")


@pytest.fixture(scope="session")
def wheels(debs: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("wheels")
    fill_with_wheels(directory, "django~=5.2.0", "gunicorn", "uvicorn[standard]", "uvicorn-worker")
    return directory


@pytest.fixture
def machines(debs: Path) -> Iterator[Machines]:
    """No machine is on yet. After a failure, their logs are printed."""
    # /tmp may be an overlay, on which no other overlay can be written.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory, Machines(Path(directory), debs) as machines:
        yield machines
        for number in machines.running if hasattr(sys, "last_value") else ():  # pytest sets it
            print(f"Machine {number}:\n{machines.ssh(number, LOG).stdout}")


@pytest.fixture
def project(machines: Machines, wheels: Path) -> Project:
    shutil.copytree(wheels, machines.wheels, dirs_exist_ok=True)
    machines.wheels.chmod(0o755)
    machines.set_hosts({DOMAIN: [1, 2, 3]})
    start_pebble(machines)
    created = Project(machines)
    created.create()
    return created
