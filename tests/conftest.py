"""The real LiteFS for the tests, and the check that they leave nothing behind."""

from __future__ import annotations

import gc
import os
import signal
import uuid
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from pathlib import Path
from subprocess import CalledProcessError
from typing import Any

import hypothesis
import pytest
from django.conf import settings

from litefs_django import conf
from litefs_django._litefs.errors import BinaryError
from tests.cluster.consul import consul
from tests.configuring import OURS
from tests.fork_server import ForkServer
from tests.machine import SESSION_VARIABLE, fuse_problem, killing_litefs_every, leftover_processes, litefs, mount_points
from tests.requirements import require

# Tests of other projects do not use LiteFS.
conf.is_test_run = lambda: False

# Each run tries the same examples. `--hypothesis-profile=default` searches for new ones.
hypothesis.settings.register_profile("seeded", derandomize=True, database=None, deadline=None)
hypothesis.settings.load_profile("seeded")


# Tests of the supervisor, the lease process, the backup process, LiteFS and the test tools, which do not use Django.
_ONLY_ON_NEWEST_DJANGO = (
    *("config", "databases", "election", "install", "peers", "raft", "replication", "start", "supervisor"),
    *("synchronous", "system", "test_verdicts.py"),
    *(f"backup/test_{name}.py" for name in ("bucket", "damage", "moments", "random_events", "retention", "takeover")),
    *(f"cluster/{name}" for name in ("raft", "test_harness.py", "test_lease.py", "test_relay.py")),
    # These use Django, but what they test depends little on its version.
    *("cluster/backup", "cluster/run", "diagnosis", "test_docs.py", "test_litefs_install.py", "test_releases.py"),
    *(f"cluster/test_{name}.py" for name in ("check_command", "damage_check", "export", "import", "status")),
    *(f"cluster/test_{name}.py" for name in ("backend_failures", "kill_points", "large_transactions")),
    *(f"forwarding/test_{name}.py" for name in ("clients", "envelope", "signing")),
    "cluster/forwarding/test_security.py",
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--only-django", action="store_true", help="Leave out tests of parts that do not use Django.")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    is_left_out = any(collection_path == Path(__file__).parent / each for each in _ONLY_ON_NEWEST_DJANGO)
    return True if is_left_out and config.getoption("only_django") else None


def _uses_litefs(item: pytest.Item) -> bool:
    return any(mark.name in ("cluster", "consul") for mark in item.iter_markers())


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Tests of real nodes are skipped where FUSE cannot be mounted."""
    if _uses_litefs(item):
        require(fuse_problem())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """A test that hangs on a mount fails soon after its timeout. Otherwise xdist would wait for its worker forever."""
    if not _uses_litefs(item):
        return (yield)
    marker = item.get_closest_marker("timeout")
    with killing_litefs_every(float(marker.args[0] if marker else item.config.getini("timeout")) + 10):
        return (yield)


@pytest.fixture(autouse=True)
def _collect_garbage() -> Iterator[None]:
    """A socket or file that is left open fails the test that opened it, not a later one."""
    yield
    gc.collect()
    gc.freeze()  # keeps the next collection short


def pytest_collection_finish(session: pytest.Session) -> None:
    """Builds what the tests need, which takes minutes, before the time of the first one runs.

    What cannot be built is the failure of the tests that need it: pytest.exit in a worker of xdist tells nobody why.
    """
    marks = {mark.name for item in session.items for mark in item.iter_markers()}
    if session.config.option.collectonly or fuse_problem():
        return
    with suppress(BinaryError, CalledProcessError, FileNotFoundError):
        if marks & {"cluster", "consul"}:
            litefs()
        if "consul" in marks:
            consul()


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
def litefs_binary() -> Path:
    """A verified LiteFS v0.5.14."""
    return litefs()


@pytest.fixture
def configure(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., None]]:
    """Sets LITEFS, and DATABASES without the warning that override_settings gives."""

    def change(litefs: dict[str, Any], **databases: dict[str, Any]) -> None:
        monkeypatch.setattr(settings, "LITEFS", litefs)
        monkeypatch.setattr(settings, "DATABASES", databases or {"default": OURS})
        conf.read.cache_clear()

    yield change
    monkeypatch.undo()
    conf.read.cache_clear()
