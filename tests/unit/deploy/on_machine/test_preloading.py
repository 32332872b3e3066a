"""Real processes pause and resume. tests/system/deploy has the hold around them."""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.deploy import layout
from litefs_django.deploy.on_machine import preloading, server
from litefs_django.deploy.on_machine.orders import ReaderSource
from litefs_django.deploy.on_machine.preloading import Preloaded, has_memory_for
from litefs_django.deploy.pausing import Point
from litefs_django.deploy.this_site import here
from tests.support.machine import wait_until

SITE = """
from django.conf import settings
from django.db import connection
from litefs_django.deploy import pausing
from litefs_django.deploy.on_machine.application import post_worker_init

pausing.pause_at_connections()
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}})

def application(environ, start_response):
    start_response("200 OK", [])
    return []
"""
AWAIT_SIGTERM = """
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
open("loading", "w").close()
signal.sigwait([signal.SIGTERM])
signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
"""
QUERY = 'connection.cursor().execute("CREATE TABLE t (x)")'
GUNICORN = ("-m", "gunicorn", "--config=python:mysite", "--bind=unix:socket", "--workers=1", "mysite:application")


class Site:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: list[subprocess.Popen[bytes]] = []

    def preload(self, code: str, *arguments: str, point: Point = Point.LOADED) -> Preloaded:
        (self.directory / "mysite.py").write_text(SITE + code)
        preloaded = Preloaded(self.directory, partial(self.spawn, arguments), point)
        wait_until(lambda: not preloaded.is_loading(), "it has paused")
        return preloaded

    def spawn(self, arguments: tuple[str, ...], variables: Mapping[str, str]) -> subprocess.Popen[bytes]:
        environment = {**os.environ, **variables, "HOME": str(self.directory)}
        self.processes.append(subprocess.Popen([sys.executable, *arguments], cwd=self.directory, env=environment))
        return self.processes[-1]

    def has_written(self) -> bool:
        return (self.directory / "db").stat().st_size > 0


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setattr(here, "RUN", tmp_path)
    monkeypatch.chdir(tmp_path)
    site = Site(tmp_path)
    yield site
    for process in site.processes:
        process.terminate()
        process.wait()


def test_a_command_pauses_before_its_first_query(site: Site) -> None:
    preloaded = site.preload(QUERY, "mysite.py", point=Point.CONNECTED)
    assert preloaded.is_usable()
    assert not site.has_written()
    assert preloaded.resume().wait() == 0
    assert site.has_written()


def test_a_server_answers_only_after_its_pause(site: Site) -> None:
    preloaded = site.preload("", *GUNICORN)
    assert preloaded.is_usable()
    with socket.socket(socket.AF_UNIX) as client:
        client.connect("socket")
        client.sendall(b"GET / HTTP/1.0\r\n\r\n")
        client.settimeout(0.1)
        with pytest.raises(TimeoutError):
            client.recv(100)
        preloaded.resume()
        client.settimeout(60)
        assert b" 200 OK" in client.recv(100)


def test_a_server_that_queries_while_it_loads_is_discarded(site: Site) -> None:
    preloaded = site.preload(f"def post_fork(arbiter, worker): {QUERY}", *GUNICORN)
    assert not preloaded.is_usable()
    preloaded.discard()
    wait_until(lambda: not list(site.directory.glob("pause-*")), "it has exited")
    assert not site.has_written()


def test_a_process_that_is_discarded_while_it_loads(site: Site) -> None:
    """Like gunicorn's workers, this one survives SIGTERM until it has loaded the site."""
    (site.directory / "mysite.py").write_text(SITE + AWAIT_SIGTERM + QUERY)
    preloaded = Preloaded(site.directory, partial(site.spawn, ("mysite.py",)))
    wait_until((site.directory / "loading").exists, "it loads")
    preloaded.discard()
    assert site.processes[0].wait(60) == -signal.SIGTERM
    assert not site.has_written()


@pytest.mark.parametrize(("limit", "fits"), [("", True), ("max", True), ("1001000", False)])
def test_memory(limit: str, fits: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preloading, "_CGROUP", tmp_path)
    if limit:
        (tmp_path / "memory.max").write_text(limit)
        (tmp_path / "memory.stat").write_text("anon 1000\nfile 0")
    assert has_memory_for(1, like=os.getpid()) == fits
    assert not has_memory_for(10**6, like=os.getpid())


class Hold:
    """A runner whose server has the release "old". Mocks stand in for its processes."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        for name, value in vars(here).items():
            if isinstance(value, Path):
                monkeypatch.setattr(here, name, directory / name)
        for release in ("old", "new"):
            (directory / release).mkdir()
            (directory / release / "release.json").write_text("{}")
        here.CURRENT.symlink_to("old")
        here.RUN.mkdir()
        here.GENERATION.write_text("1")
        here.LOCK_TOKEN.touch()
        here.HOLD_PLAN.write_text('{"release": "new", "aliases": null}')
        self.preloaded: list[Mock] = []
        self.peers = Mock(newest=1)
        self.runner = server.ServerRunner(self.peers, Mock(), Mock(), Mock(), Mock(), Mock())
        self.runner._last_release = directory / "old"
        monkeypatch.setattr(server, "Preloaded", self._preload)
        monkeypatch.setattr(server, "has_memory_for", lambda count, like: True)
        monkeypatch.setattr(self.runner, "_start_gunicorn", lambda spawn: Mock())

    def _preload(self, release: Path, *arguments: object) -> Mock:
        preloaded = Mock(release=release, is_loading=lambda: False)
        preloaded.resume.return_value.returncode = 0
        self.preloaded.append(preloaded)
        return preloaded

    def start_reader(self, source: ReaderSource) -> str:
        here.HOLD_READER.write_text(source)
        self.runner._order = self.runner._receive_order()
        self.runner._replace_reader()
        return here.READER_STATUS.read_text()


@pytest.fixture
def hold(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Hold:
    return Hold(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("release", "manifest", "status", "preloaded"),
    [
        ("new", {}, "mount preloaded", ["new", "new", "old", "old"]),
        ("new", {"shared": {"a": "a"}}, "mount preloaded", ["old", "old"]),
    ],
)
def test_the_releases_that_are_preloaded(
    hold: Hold, tmp_path: Path, release: str, manifest: dict[str, object], status: str, preloaded: list[str]
) -> None:
    (tmp_path / release / "release.json").write_text(json.dumps(manifest))
    assert hold.start_reader(ReaderSource.MOUNT) == status
    assert [each.release.name for each in hold.preloaded] == preloaded


@pytest.mark.parametrize(
    ("has_reads", "status", "preloaded"),
    [(True, "mount preloaded", ["new", "new", "old", "old"]), (False, "mount unneeded", ["new", "new"])],
)
def test_only_a_site_with_reads_gets_a_reader(
    hold: Hold, tmp_path: Path, has_reads: bool, status: str, preloaded: list[str]
) -> None:
    """The running release decides, because the reader would have its code."""
    here.reads_marker(tmp_path / ("old" if has_reads else "new")).touch()
    here.HOLD_READER.write_text(ReaderSource.MOUNT)
    hold.runner._order = hold.runner._receive_order()
    hold.runner._server = Mock()
    hold.runner._announce_server()
    assert here.READER_STATUS.read_text() == status
    assert (hold.runner._reader is not None) == has_reads
    assert [each.release.name for each in hold.preloaded] == preloaded


@pytest.mark.parametrize("fault", ["", "the task has died", "the task fails", "the deploy has gone on"])
def test_a_reader_needs_its_copies(hold: Hold, fault: str) -> None:
    hold.start_reader(ReaderSource.MOUNT)
    here.HOLD_REQUESTS.touch()
    _, _, task, reader = hold.preloaded
    task.is_usable.return_value = fault != "the task has died"
    task.resume.return_value.returncode = int(fault == "the task fails")
    hold.peers.newest += fault == "the deploy has gone on"
    assert hold.start_reader(ReaderSource.COPY) == ("copy failed" if fault else "copy serving")
    assert reader.resume.called is not bool(fault)


def test_a_restarted_runner_starts_no_reader_on_empty_files(hold: Hold) -> None:
    here.READER_COPY.mkdir()
    (here.READER_COPY / layout.UNCOPIED).touch()
    here.HOLD_REQUESTS.touch()
    assert hold.start_reader(ReaderSource.COPY) == "copy failed"


@pytest.mark.parametrize("is_pinned", [False, True])
def test_the_end_of_the_lock_discards_all(hold: Hold, is_pinned: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    hold.start_reader(ReaderSource.MOUNT)
    here.LOCK_TOKEN.unlink()
    here.HOLD_READER.unlink()
    if is_pinned:
        here.UNSWITCHED.touch()
    hold.runner._server = Mock(poll=lambda: 0 if is_pinned else None)
    monkeypatch.setattr(hold.runner._changes, "wait", Mock(side_effect=InterruptedError))
    with suppress(InterruptedError):
        hold.runner.run()
    assert [(each.discard.called, each.resume.called) for each in hold.preloaded] == [(True, False)] * 4
