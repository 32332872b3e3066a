"""When a primary hands over its role because its application hangs. tests/faults/table.py has real nodes."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from litefs_django._litefs import unfinished_requests
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django._litefs.supervisor.watches import hanging_application
from litefs_django._litefs.supervisor.watches.hanging_application import ApplicationWatch
from litefs_django._litefs.system.file_lock import FileLock, writer_lock_path
from tests.support.local_server import LocalServer

DATABASE = "db"


class Application(LocalServer):
    """An application server that answers health checks with `status` until it hangs."""

    def __init__(self) -> None:
        self.status = 200
        self._is_answering = threading.Event()
        self._is_answering.set()
        application = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                application._is_answering.wait()
                self.send_response(application.status)
                self.end_headers()

        super().__init__(Handler)

    def hang(self) -> None:
        self._is_answering.clear()

    def answer(self) -> None:
        self._is_answering.set()

    def clean_up(self) -> None:
        self.answer()
        super().clean_up()


class Primary:
    """The watch on web1, with the applications of three nodes. `switchovers` are the nodes that could take over."""

    def __init__(self, run_path: Path, applications: Sequence[Application]) -> None:
        self.own, self.second, self.third = applications
        urls = {f"web{number}": application.url for number, application in enumerate(applications, 1)}
        config = SupervisorConfig(
            name="web1",
            primary=None,
            mount_path=Path("/litefs"),
            data_path=run_path,
            run_path=run_path,
            urls=urls,
            identity=None,
            lease=None,
            directory_locks=(),
            settings={},
            applications=urls,
            databases=(DATABASE,),
        )
        unfinished_requests.create_file(run_path)
        self.writer_lock = FileLock(writer_lock_path(run_path, DATABASE))
        self.switchovers: list[Sequence[str]] = []
        litefs: Any = SimpleNamespace(mount_report=SimpleNamespace(is_primary=True))
        app: Any = SimpleNamespace(application=SimpleNamespace(pid=os.getpgid(0), is_running=True))
        role: Any = SimpleNamespace(is_stopping=False, best_successor=self._note, promote=lambda name, report: "done")
        self.role, self.litefs, self.app = role, litefs, app
        self.watch = ApplicationWatch(config, role, litefs, app)

    def _note(self, names: Sequence[str]) -> str:
        self.switchovers.append(names)
        return names[0]

    def check(self) -> list[Sequence[str]]:
        """Wait until the last answer is old enough, and check. Return the switchovers so far."""
        time.sleep(hanging_application.TIMEOUT)
        self.watch.check()
        return self.switchovers


@pytest.fixture
def primary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Primary]:
    """A primary whose application has answered and hangs now."""
    monkeypatch.setattr(hanging_application, "TIMEOUT", 0.1)
    monkeypatch.setattr(hanging_application, "TIMEOUT_OF_UNFINISHED", 0.5)
    monkeypatch.setattr(hanging_application, "_ANSWER_TIMEOUT", 0.5)
    with ExitStack() as stack:
        primary = Primary(tmp_path, [stack.enter_context(Application()) for _ in range(3)])
        stack.enter_context(closing(primary.writer_lock))
        primary.watch.check()
        primary.own.hang()
        yield primary


def test_switches_over_once(primary: Primary) -> None:
    assert primary.check() == [["web2", "web3"]]
    assert len(primary.check()) == 1, "the next one is possible after five minutes"


def test_only_to_a_node_whose_application_is_ready(primary: Primary, logged: list[str]) -> None:
    primary.second.status = 503
    primary.third.hang()
    assert primary.check() == primary.check() == []
    assert logged == ["application not responding, still the primary: No other node's application is ready."]
    primary.second.status = 200
    assert primary.check() == [["web2"]]


def test_new_server_has_time_to_start(primary: Primary) -> None:
    primary.app.application = SimpleNamespace(pid=primary.app.application.pid, is_running=True)
    assert primary.check() == primary.check() == []


def test_server_with_other_settings(primary: Primary, logged: list[str]) -> None:
    """uWSGI's configuration can replace DJANGO_SETTINGS_MODULE. The site then writes to a plain file on each node."""
    primary.own.status = 404
    primary.own.answer()
    primary.app.application = SimpleNamespace(pid=primary.app.application.pid, is_running=True)
    assert primary.check() == primary.check() == []
    assert [line.partition(".")[0] for line in logged] == ["The server does not use LiteFSMiddleware"]


def test_reload(primary: Primary) -> None:
    primary.watch.allow_reload()
    assert primary.check() == []


def test_replica(primary: Primary) -> None:
    primary.litefs.mount_report.is_primary = False
    assert primary.check() == []
    primary.litefs.mount_report.is_primary = True
    assert primary.check() == [], "the application has not answered since this node is the primary"


def test_stop(primary: Primary) -> None:
    primary.role.is_stopping = True
    assert primary.check() == []


def test_request_that_has_committed_a_part_has_more_time(primary: Primary, tmp_path: Path) -> None:
    unfinished_requests.add(tmp_path)
    try:
        assert primary.check() == []
        time.sleep(hanging_application.TIMEOUT_OF_UNFINISHED)
        assert len(primary.check()) == 1
    finally:
        unfinished_requests.remove()


def test_another_process_writes(primary: Primary) -> None:
    """For example a migration."""
    assert primary.writer_lock.acquire(0)
    application_group, primary.app.application.pid = primary.app.application.pid, 1
    assert primary.check() == []
    primary.app.application.pid = application_group
    assert len(primary.check()) == 1
