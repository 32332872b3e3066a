"""The real LiteFS for the tests, and the check that they leave nothing behind."""

import gc
import os
import signal
import uuid
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import hypothesis
import pytest
from django.conf import settings

from litefs_django.conf import site_conf
from litefs_django.db import current_request, real_names
from litefs_django.system.errors import BinaryError
from tests.support.fork_server import ForkServer
from tests.support.machine import (
    SESSION_VARIABLE,
    aborting_mounts_every,
    fuse_problem,
    leftover_processes,
    litefs,
    mount_points,
)
from tests.unit.configuring import OURS

# Tests of other projects do not use LiteFS.
site_conf.is_test_run = lambda: False
# Tests share their entries of DATABASES, and change MOUNT_PATH. So NAME must stay, as in any test run.
real_names.resolve_name = lambda alias, database: None

# Each run tries the same examples. `--hypothesis-profile=default` searches for new ones.
hypothesis.settings.register_profile("seeded", derandomize=True, database=None, deadline=None)
hypothesis.settings.load_profile("seeded")


pytest_plugins = ["tests.support.fixtures"]


def _uses_litefs(item: pytest.Item) -> bool:
    return not item.nodeid.startswith("tests/unit/")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """Tests that share a cluster follow each other. They come first, because xdist moves the last tests of a worker."""

    def shared_cluster(item: pytest.Function) -> tuple[list[str], str]:
        fixtures = [each[-1] for each in item._fixtureinfo.name2fixturedefs.values()]
        sharing = [f"{each.func.__module__}.{each.argname}" for each in fixtures if "shared_cluster" in each.argnames]
        return sharing, str(item.callspec.params.get("server")) if sharing and hasattr(item, "callspec") else ""

    items.sort(key=shared_cluster, reverse=True)


def _check_that_it_is_alone(item: pytest.Item) -> None:
    in_release = ("tests/system/deploy/", "tests/system/third_party/") if item.get_closest_marker("exhaustive") else ()
    if item.nodeid.startswith("tests/system/") and not item.nodeid.startswith(("tests/system/programs/", *in_release)):
        pytest.fail("CI runs this folder beside others. tests/README.md says where `alone` works.", pytrace=False)
    if int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")) > 1:
        pytest.fail('This test needs the machine for itself. Omit -n, or add -m "not alone".', pytrace=False)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Without FUSE, the first test of real nodes ends the run. With skips, it could pass without any cluster."""
    if item.get_closest_marker("alone"):
        _check_that_it_is_alone(item)
    if _uses_litefs(item) and (problem := fuse_problem()):
        item.session.shouldfail = f"Real nodes cannot run here: {problem}"
        hint = "`sh tests/run.sh check` looks for the fix. Only tests/unit runs without FUSE."
        pytest.fail(f"{item.session.shouldfail}. {hint}", pytrace=False)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Function) -> Generator[None, object, object]:
    """A test that hangs on a mount fails soon after its timeout. Otherwise xdist would wait for its worker forever."""
    if (_uses_litefs(item) and not fuse_problem()) or "litefs_binary" in item.fixturenames:
        with suppress(BinaryError):  # the test reports it
            litefs()  # a build can take minutes, so it comes before the test's timeout starts
    if not _uses_litefs(item):
        return (yield)
    marker = item.get_closest_marker("timeout")
    timeout = marker.args[0] if marker else item.config.getoption("timeout") or item.config.getini("timeout")
    directories: pytest.TempPathFactory = item.config._tmp_path_factory
    with aborting_mounts_every(float(timeout) + 10, directories.getbasetemp()):
        return (yield)


@pytest.fixture(autouse=True)
def _collect_garbage() -> Iterator[None]:
    """A socket or file that is left open fails the test that opened it, not a later one."""
    yield
    gc.collect()
    gc.freeze()  # keeps the next collection short


@pytest.fixture(autouse=True)
def _outside_of_reads() -> None:
    """After a view of READS, this thread's queries would not wait for the standby until its next request."""
    current_request._forget_last_request()


@pytest.fixture(scope="session", autouse=True)
def nothing_left_behind(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Fails when the session ends with a mount in its directory or a process that it has started."""
    os.environ[SESSION_VARIABLE] = uuid.uuid4().hex
    # Under nohup it is ignored, and so it would be by all that the tests start.
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # the same in a script's background job
    directory = tmp_path_factory.getbasetemp()
    with ForkServer():
        yield
    left = [path for path in mount_points() if Path(path).is_relative_to(directory)]
    left += [f"process {process.pid}: {process.cmdline()}" for process in leftover_processes()]
    assert not left, f"The tests have left behind {left}"


@pytest.fixture(scope="session")
def django_db_setup() -> None:
    """Create no test database. Modules that need one import the fixture of unit/database.py.

    pytest-django's own fixture would keep "default" in memory for all later tests of this process.
    """


@pytest.fixture(scope="session")
def litefs_binary() -> Path:
    """A verified LiteFS v0.5.14."""
    return litefs()


@pytest.fixture
def configure(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., None]]:
    """Sets LITEFS, and DATABASES without the warning that override_settings gives."""

    def change(litefs: dict[str, Any], **databases: dict[str, Any]) -> None:
        monkeypatch.setattr(settings, "LITEFS", litefs)
        monkeypatch.setattr(settings, "DATABASES", databases or {"default": OURS})
        site_conf.read.cache_clear()

    yield change
    monkeypatch.undo()
    site_conf.read.cache_clear()
