"""The guard stops each way of the oracle, and ordinary code still works."""

import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from textwrap import dedent

import pytest

from litefs_django.deploy.isolation.rules import ISOLATED_PYTHON, Isolation
from tests.support.fork_server import FORKED
from tests.unit.deploy import oracle_ways as ways
from tests.unit.deploy.oracle import Oracle, snapshot

SETTINGS = """
    from litefs_django.deploy.isolation import guard, rules, services
    isolation = rules.Isolation.inherited()
    site = guard.load_settings(isolation, "shop.settings")
    globals().update(site, **services.replaced_settings(isolation, site))
"""
WITHOUT_KERNEL = """
    from litefs_django.deploy.isolation import kernel
    kernel.confine_writes = kernel.leave_network = lambda *arguments: False
"""


def run(oracle: Oracle, code: str, isolation: Isolation | None) -> None:
    variables = {"DJANGO_SETTINGS_MODULE": "shop.settings", "TMPDIR": str(oracle.checkout.machine)}
    if isolation:
        variables |= isolation.variables() | {"DJANGO_SETTINGS_MODULE": "isolated"}
    start = f"import django; django.setup(); from shop.ways import *; real = Path({str(oracle.outside)!r})\n"
    command = [sys.executable, "-c", start + dedent(code)]
    subprocess.run(command, cwd=oracle.checkout.path, env=os.environ | FORKED | variables, check=True)


@pytest.mark.slow
def test_each_way_has_an_effect_without_isolation(oracle: Oracle) -> None:
    before = {name: snapshot(oracle.outside / name) for name in ways.ALL_FILES}
    run(oracle, f"attempt([*ALL_FILES, *ALL_SERVICES], real, {oracle.port})", None)
    assert [name for name in before if snapshot(oracle.outside / name) == before[name]] == []
    assert oracle.take_contacts() == len(ways.ALL_SERVICES)


@pytest.mark.slow
@pytest.mark.parametrize("has_services", [False, True])
def test_without_the_kernel(oracle: Oracle, tmp_path: Path, has_services: bool) -> None:
    """As on macOS. Only the ways that get a stand-in succeed."""
    oracle.checkout.add({"isolated.py": WITHOUT_KERNEL + SETTINGS})
    names = [*ways.FILES, *ways.FILES_OF_DJANGO, *ways.SERVICES_OF_DJANGO]
    if not has_services:
        names += [*ways.NETWORK, "program", "shell"]
    oracle.checkout.add({"shop/settings.py": "from shop import ways"})
    early = oracle.checkout.path / "data"
    oracle.checkout.add({"shop/settings.py": f"ways.attempt(ways.FILES, {str(early)!r}, 0)"})
    code = f"""
        passed = set({names}) - set(attempt({names}, real, {oracle.port}))
        assert passed == {{"linked_file", "log", "sqlite", "sqlite_uri", "mail"}}, passed
    """
    with oracle.unchanged():
        run(oracle, code, Isolation(tmp_path / "isolated", has_services=has_services))


def test_fixed_paths_in_tmp(oracle: Oracle, tmp_path: Path) -> None:
    """A view leaves files for a worker, in a directory that runserver has created."""
    oracle.checkout.add({"isolated.py": SETTINGS})
    isolation = Isolation(tmp_path / "isolated", has_services=True, has_own_tmp=True)
    with TemporaryDirectory(dir="/tmp") as directory:
        Path(directory, "report").write_text("real")
        before = snapshot(Path(directory))
        view = f"""
            spool = Path({directory!r})
            os.makedirs(spool / "new/events", exist_ok=True)
            assert os.lstat(spool / "new/events").st_uid == os.getuid()
            (spool / "part").write_text("event")
            (spool / "part").rename(spool / "new/events/1")
            (spool / "report").write_text("own")
        """
        worker = f"""
            spool = Path({directory!r})
            assert (spool / "report").read_text() == "own"
            assert [each.read_text() for each in (spool / "new/events").iterdir()] == ["event"]
            (spool / "report").unlink()
            shutil.rmtree(spool / "new")
            assert not os.path.exists(spool / "new")
        """
        run(oracle, view, isolation)
        run(oracle, worker, isolation)
        assert snapshot(Path(directory)) == before


def test_ordinary_code(oracle: Oracle, tmp_path: Path) -> None:
    settings = f"""
        import shutil
        real = Path({str(oracle.outside)!r})
        os.makedirs(real / "var/log", exist_ok=True)
        (real / "var/log").mkdir(parents=True, exist_ok=True)
        (real / "var/new").write_text("generated")
        (real / "var/new").chmod(0o600)
        (real / "var/new").replace(real / "var/key")
        assert (real / "var/key").read_text() == "generated"
        shutil.rmtree(real / "rmtree")
        os.mkdir(real / "rmtree")
        handlers = dict(
            file={{"class": "logging.handlers.RotatingFileHandler", "filename": real / "var/log/a", "delay": True}},
            server={{"class": "logging.handlers.SysLogHandler", "address": ("127.0.0.1", {oracle.port})}},
            stream={{"class": "logging.FileHandler", "filename": "/dev/stderr"}},
        )
        LOGGING = dict(version=1, handlers=handlers, root=dict(handlers=list(handlers)))
        FILE_UPLOAD_TEMP_DIR = real
    """
    oracle.checkout.add({"isolated.py": SETTINGS, "shop/settings.py": settings})
    code = """
        import asyncio, multiprocessing, django.core.files.uploadedfile as uploads
        logging.error("logged")
        os.makedirs(real, exist_ok=True)
        (real / "missing").unlink(missing_ok=True)
        Path(os.devnull).write_text("x")
        uploads.TemporaryUploadedFile("a", "", 0, "").close()
        multiprocessing.get_context("fork").Lock()
        asyncio.run(asyncio.to_thread(int))
        with tempfile.TemporaryDirectory() as directory, tempfile.TemporaryFile():
            shutil.copytree(real / "copy", f"{directory}/copy")
            os.rename(f"{directory}/copy/file", f"{directory}/file")
        with closing(sqlite3.connect(real / "sqlite/db")) as queue:
            queue.executescript("INSERT INTO task VALUES (1); VACUUM")
        with closing(sqlite3.connect(real / "sqlite/db")) as queue:
            assert queue.execute("SELECT * FROM task").fetchall() == [(1,)]
    """
    isolation = Isolation(tmp_path / "isolated")
    with oracle.unchanged():
        run(oracle, code, isolation)
    assert Path(isolation.stand_in(f"{oracle.outside}/var/log/a")).read_text() == "logged\n"
    assert isolation.refusals() == []


@pytest.mark.parametrize(
    "code",
    [
        "import sqlite3; sqlite3.connect('').execute('CREATE TABLE large AS SELECT randomblob(9000000)')",
        "import socket; socket.getaddrinfo('127.0.0.1', 8125)",
        "import os, pickle; assert pickle.loads(pickle.dumps([open, os.stat])) == [open, os.stat]",
        "import os, tempfile; tempfile.NamedTemporaryFile(dir=os.path.dirname(__file__)).close()",
    ],
    ids=["temporary file of SQLite", "lookup of an address", "pickled function", "test of a directory"],
)
def test_harmless_calls_at_the_start(tmp_path: Path, code: str) -> None:
    script = tmp_path / "script.py"
    script.write_text(code)
    isolation = Isolation(tmp_path / "isolated")
    variables = os.environ | {"SQLITE_TMPDIR": str(tmp_path)} | isolation.variables()
    subprocess.run([*ISOLATED_PYTHON, script], env=variables, check=True)
    assert isolation.refusals() == []


def test_a_signal_to_a_real_process(oracle: Oracle, tmp_path: Path) -> None:
    oracle.checkout.add({"isolated.py": SETTINGS})
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as worker:
        code = f"""
            import contextlib, signal
            os.kill(os.getpid(), signal.SIGCONT)
            os.kill({worker.pid}, 0)
            for send in (os.kill, os.killpg):
                with contextlib.suppress(PermissionError):
                    send({worker.pid}, signal.SIGTERM)
        """
        run(oracle, code, Isolation(tmp_path / "isolated"))
    assert worker.returncode == 0


def test_a_large_database_on_a_local_node(oracle: Oracle, tmp_path: Path) -> None:
    oracle.checkout.add({"isolated.py": SETTINGS})
    code = """
        from litefs_django.deploy.isolation import stand_ins
        stand_ins.MAX_SIZE = 1
        with closing(sqlite3.connect(real / "sqlite/db")) as queue:
            queue.executescript("INSERT INTO task VALUES (1)")
    """
    with oracle.unchanged():
        run(oracle, code, Isolation(tmp_path / "isolated", has_services=True))


def test_a_connection_of_the_settings_ends_with_them(oracle: Oracle, tmp_path: Path) -> None:
    settings = f"import socket\nqueue = socket.create_connection(('127.0.0.1', {oracle.port}))\nqueue.send(b'early')"
    oracle.checkout.add({"isolated.py": SETTINGS, "shop/settings.py": settings})
    code = """
        import contextlib, shop.settings
        with contextlib.suppress(OSError):
            shop.settings.queue.send(b"late")
    """
    run(oracle, code, Isolation(tmp_path / "isolated", has_online_settings=True))
    with oracle.sockets[0].accept()[0] as connection:
        assert connection.recv(100) == b"early"


def test_a_database_server(oracle: Oracle, tmp_path: Path) -> None:
    oracle.checkout.add({"isolated.py": SETTINGS, "shop/settings.py": 'DATABASES["old"] = {}'})
    code = """
        import contextlib
        with contextlib.suppress(PermissionError):
            django.db.connections["old"].connect()
    """
    isolation = Isolation(tmp_path / "isolated")
    run(oracle, code, isolation)
    assert [each.reason for each in isolation.refusals()] == ['it needs the database server of DATABASES["old"]']


def test_storages_that_the_local_nodes_may_use(oracle: Oracle, tmp_path: Path) -> None:
    oracle.checkout.add({"isolated.py": SETTINGS})
    code = """
        class Remote(Storage):
            def _open(self, name, mode):
                return name
        class OnDisk(Remote, FileSystemStorage):
            pass
        assert Remote().open(name="a") == "a"
        storage = OnDisk(tempfile.mkdtemp())
        storage.delete(storage.save("a", ContentFile(b"")))
    """
    run(oracle, code, Isolation(tmp_path / "isolated", has_services=True))
