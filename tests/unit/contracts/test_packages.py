"""asgiref, dns-lexicon, Huey, prometheus_client, PySyncObj's module and pytest."""

import inspect
import os
import signal
import subprocess
import sys
import tempfile
import threading
import traceback
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from asgiref.sync import sync_to_async
from django.core.files.uploadedfile import TemporaryUploadedFile
from huey import MemoryHuey
from lexicon._private.discovery import find_missing_extras, find_providers, load_provider_module
from lexicon.config import ConfigResolver
from prometheus_client import Counter, mmap_dict, values


async def test_the_function_of_asgiref_that_calls_a_view() -> None:
    def view() -> list[tuple[str, str]]:
        calls = traceback.extract_stack(sys._current_frames()[threading.get_ident()])
        return [(os.path.basename(call.filename), call.name) for call in calls]

    assert ("sync.py", "thread_handler") in await sync_to_async(view, thread_sensitive=False)()


def dns_provider(name: str) -> Any:
    config = ConfigResolver()
    config.with_dict({"provider_name": name, "domain": "shop.test", name: {"auth_token": "fake"}})
    return load_provider_module(name).Provider(config)


@pytest.mark.parametrize(("method", "argument"), [("get", "query_params"), ("post", "data"), ("patch", "data")])
def test_the_requests_of_lexicon(method: str, argument: str) -> None:
    """tests/system/programs/dns sends them to a server."""
    provider = dns_provider("cloudflare")
    with patch.object(provider, "_request") as request:
        assert getattr(provider, f"_{method}")("/zones", {"a": 1}) is request.return_value
    assert request.call_args.args == (method.upper(), "/zones")
    assert request.call_args.kwargs[argument] == {"a": 1}


def test_the_actions_of_hetzner() -> None:
    assert "hetzner" in find_providers()
    assert find_missing_extras("hetzner") == []
    api = dns_provider("hetzner")._hetzner_impl
    with patch.object(api, "_request", side_effect=AssertionError):
        assert api._rrset_url("www.shop.test", "A").endswith("/rrsets/www/A")
        assert api._wait_for_action({"status": "success"})
        assert not api._wait_for_action({"status": "error"})


def test_the_consumer_of_huey() -> None:
    huey = MemoryHuey()
    consumer = huey.create_consumer(workers=1)
    ((_, thread),) = consumer.worker_threads
    assert not thread.is_alive()

    assert consumer._signum is None
    with patch.object(signal, "signal") as install:
        consumer._set_signal_handlers()
        handlers = dict(call.args for call in install.call_args_list)
        handlers[signal.SIGHUP](signal.SIGHUP, None)
    assert consumer._signum == signal.SIGHUP

    task = huey.task()(lambda: "original").s()
    task.execute = lambda: "replaced"
    assert huey.execute(task) == "replaced"


def test_the_periodic_tasks_of_huey() -> None:
    huey = MemoryHuey()
    assert not huey._registry.periodic_tasks
    huey.periodic_task(lambda moment: True, name="report")(lambda: None)
    assert [task.name for task in huey._registry.periodic_tasks] == ["report"]


def test_django_reads_the_directory_for_each_large_upload(settings: Any, tmp_path: Path) -> None:
    for directory, expected in ((tmp_path, tmp_path), (None, Path(tempfile.gettempdir()))):
        settings.FILE_UPLOAD_TEMP_DIR = directory
        with TemporaryUploadedFile("a.txt", "text/plain", 0, None) as upload:
            assert Path(upload.temporary_file_path()).parent == expected


def test_a_file_of_metrics_fits_into_the_reserved_space(tmp_path: Path) -> None:
    file_class = vars(mmap_dict)["MmapedDict"]
    keys = ["k" * length for length in range(1, 10)]
    size = 8 + sum(len(key) + 28 for key in keys)
    path = tmp_path / "counter.db"
    path.write_bytes(bytes(size))
    with closing(file_class(path)) as file:
        for key in keys:
            file.write_value(key, 2.0, 0.0)
    assert path.stat().st_size == size
    assert [row[:2] for row in file_class.read_all_values_from_file(path)] == [(key, 2.0) for key in keys]


def test_the_locks_of_metrics() -> None:
    """We take such a lock and release it once, which would not free an RLock."""
    counter = Counter("a", "", ["label"], registry=None)
    shared = inspect.getclosurevars(vars(values)["MultiProcessValue"]().inc).nonlocals["lock"]
    for lock in (counter._lock, counter.labels("b")._value._lock, shared):
        assert type(lock) is type(threading.Lock())


def test_the_globals_of_pysyncobj() -> None:
    program = """
import _socket, os, socket
assert socket.inet_ntop is _socket.inet_ntop
from pysyncobj import SyncObjConf, node, syncobj, transport
assert socket.inet_ntop is not _socket.inet_ntop
syncobj.monotonicTime = lambda: -1000
syncobj.PIPE_NOTIFIER_ENABLED = False
del os.pipe
conf = SyncObjConf(autoTick=False, appendEntriesUseBatch=False)
raft = syncobj.SyncObj("web1", [], conf, nodeClass=node.Node, transportClass=transport.Transport)
assert raft._SyncObj__raftElectionDeadline < 0
assert raft._SyncObj__raftState == syncobj._RAFT_STATE.FOLLOWER
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_the_stack_shows_pytest(tmp_path: Path) -> None:
    code = """
import sys, traceback
for frame, _ in traceback.walk_stack(sys._getframe()):
    print(__name__, frame.f_globals["__name__"], frame.f_code.co_name)
"""
    for name in ("conftest.py", "test_shop.py"):
        (tmp_path / name).write_text(code)
    command = [sys.executable, "-m", "pytest", "-s", "--disable-plugin-autoload"]
    environment = os.environ | {"PYTEST_ADDOPTS": ""}
    output = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False).stdout
    assert "conftest _pytest.config _prepareconfig" in output
    assert "test_shop _pytest.main pytest_cmdline_main" in output
