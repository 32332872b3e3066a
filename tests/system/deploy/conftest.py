import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import django
import pytest

from tests.support.requirements import require, require_program
from tests.system.deploy.machines import (
    FOR_A_SITE,
    PROGRAMS,
    Machines,
    cached_wheels,
    debian_mirror,
    directory_for_disks,
    image,
    image_with_packages,
)
from tests.system.deploy.project import DOMAIN, Project, start_pebble, start_receiver

LOG = "journalctl -u 'litefs-*' -u caddy -o short-precise | grep -v 'health\\|readiness' | tail -n 200 | cut -c 8-330"


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """CI runs other stages beside the first stories, so the one with three machines comes last."""
    items.sort(key=lambda item: item.name == "test_first_month")


@pytest.fixture(scope="session")
def can_boot() -> None:
    require("only root can start machines" if os.geteuid() else None)
    require(None if django.VERSION[:2] == (5, 2) else "the user's computer has Django 5.2: use tox run -e deploy")
    for program in PROGRAMS:
        require_program(program)


@pytest.fixture
def debian() -> int:
    """The version on the machines. For another one: @pytest.mark.parametrize("debian", [12])."""
    return 13


@pytest.fixture
def memory() -> int | None:
    """The bytes of each machine; by default, there is no limit. Parametrize it like `debian`."""
    return None


@pytest.fixture
def more_debs() -> list[str]:
    """Further packages for the mirror. Parametrize it like `debian`."""
    return []


@pytest.fixture
def wheels(can_boot: None) -> Path:
    """A test copies its own to `machines.wheels`."""
    return cached_wheels("django~=5.2.0", "gunicorn", "uvicorn[standard]", "uvicorn-worker", debian=13)


@contextmanager
def new_machines(debian: int, memory: int | None = None, *more_debs: str) -> Iterator[Machines]:
    debs = debian_mirror("site", *FOR_A_SITE, *more_debs, debian=debian)
    with (
        directory_for_disks(may_use_memory=memory is None) as directory,
        Machines(directory, debs, image(debian)) as machines,
    ):
        with (machines.directory / "ssh_config").open("a") as configuration:
            # The tests make many connections, and the default key exchange is the slowest part of each.
            configuration.write("KexAlgorithms curve25519-sha256\n")
        machines.memory_limit = memory
        machines.later_system = image_with_packages(debian)  # the first machine shows that a deploy installs them
        try:
            yield machines
        finally:
            for number in machines.running if sys.exception() or hasattr(sys, "last_value") else ():  # pytest sets it
                print(f"Machine {number}:\n{machines.ssh(number, LOG).stdout}")


@pytest.fixture
def machines(can_boot: None, debian: int, memory: int | None, more_debs: list[str]) -> Iterator[Machines]:
    """No machine is on yet. After a failure, their logs are printed."""
    with new_machines(debian, memory, *more_debs) as machines:
        machines.with_all_workers.clear()
        yield machines


def start_services(machines: Machines, wheels: Path) -> None:
    shutil.copytree(wheels, machines.wheels, dirs_exist_ok=True)
    machines.wheels.chmod(0o755)
    machines.set_hosts({DOMAIN: [1, 2, 3]})
    start_pebble(machines)
    start_receiver(machines)


@pytest.fixture
def project(machines: Machines, wheels: Path) -> Project:
    """A project that was never deployed."""
    start_services(machines, wheels)
    created = Project(machines)
    created.create()
    return created
