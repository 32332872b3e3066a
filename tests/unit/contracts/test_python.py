"""The interpreter and its standard library."""

import asyncio
import inspect
import io
import os
import shutil
import socket
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from argparse import ArgumentParser
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pytest

from tests.unit.contracts import spy


def run(program: str, directory: Path) -> list[str]:
    command = [sys.executable, "-c", program]
    return subprocess.run(command, cwd=directory, stdout=subprocess.PIPE, text=True, check=False).stdout.split()


def test_an_attribute_as_an_argument_counts_once() -> None:
    entry = SimpleNamespace(connection=object())
    alone = sys.getrefcount(entry.connection)
    _held = entry.connection
    with_variable = sys.getrefcount(entry.connection)
    assert (alone, with_variable) == (2, 3)


def test_a_lock_knows_its_thread() -> None:
    lock: Any = threading.RLock()
    assert not lock._is_owned()
    with lock, ThreadPoolExecutor() as other:
        assert lock._is_owned()
        assert not other.submit(lock._is_owned).result()
    assert type(vars(threading)["_active_limbo_lock"]) is type(lock)


def test_the_stack_shows_an_import(tmp_path: Path) -> None:
    code = "import sys, traceback\nprint(*(frame.f_code.co_name for frame, _ in traceback.walk_stack(sys._getframe())))"
    (tmp_path / "shop.py").write_text(code)
    assert "_find_and_load" in run("import shop", tmp_path)
    assert "_find_and_load" not in run(code, tmp_path)


def test_audit_events_have_the_path_and_the_flags(tmp_path: Path) -> None:
    program = """
import os, sys
def hook(event, arguments):
    if event == "open" and arguments[0] == "file" and arguments[2] & os.O_WRONLY:
        print("refused")
        sys.exit()
sys.addaudithook(hook)
open("file", "w")
"""
    assert run(program, tmp_path) == ["refused"]
    assert list(tmp_path.iterdir()) == []


def test_each_change_of_a_file_has_an_audit_event(tmp_path: Path) -> None:
    """The hook of a deployed server gets each event before the change, and its exception cancels the change."""
    program = """
import os, sqlite3, sys
def hook(event, arguments):
    if arguments and arguments[0] in ("old", "new"):
        raise PermissionError(event)
sys.addaudithook(hook)
for call in (
    lambda: os.open("new", os.O_CREAT),
    lambda: os.mkdir("new"),
    lambda: sqlite3.connect("new"),
    lambda: os.replace("old", "new"),
    lambda: os.unlink("old"),
):
    try:
        call()
    except PermissionError as error:
        print(error)
"""
    (tmp_path / "old").touch()
    assert run(program, tmp_path) == ["open", "os.mkdir", "sqlite3.connect", "os.rename", "os.remove"]
    assert os.listdir(tmp_path) == ["old"]


def test_the_settings_of_a_process(tmp_path: Path) -> None:
    program = """
import ctypes, sys, threading
sys.setswitchinterval(0.001)
print(sys.getswitchinterval(), ctypes.CDLL(None).mallopt(-3, 1 << 20))  # M_MMAP_THRESHOLD
threading.excepthook = lambda arguments: print(type(arguments.exc_value).__name__)
thread = threading.Thread(target=[].pop)
thread.start()
thread.join()
"""
    assert run(program, tmp_path) == ["0.001", "1", "IndexError"]


def test_the_hook_gets_the_error_that_ends_a_program(tmp_path: Path) -> None:
    program = """
import os, sys
def hook(kind, error, traceback):
    print(kind.__name__, flush=True)
    os._exit(0)
sys.excepthook = hook
[].pop()
"""
    assert run(program, tmp_path) == ["IndexError"]


def test_checks_for_a_file_call_stat(tmp_path: Path) -> None:
    with patch.object(os, "stat", side_effect=FileNotFoundError):
        found = [os.path.exists(tmp_path), os.path.isdir(tmp_path)]
    assert found == [False, False]


def test_each_read_of_a_variable_passes_one_method() -> None:
    with spy(type(os.environ), "__getitem__") as read:
        os.getenv("A")
        os.environ.get("B")
        assert "NO SUCH NAME" not in os.environ
    assert {"A", "B", "NO SUCH NAME"} <= {call.args[1] for call in read.call_args_list}


def test_a_trace_function_runs_before_each_line_of_a_module() -> None:
    program = """
import sys
def trace(frame, event, argument):
    frame.f_globals["DEBUG"] = False
    return trace
sys.settrace(trace)
exec("DEBUG = True\\nassert not DEBUG", {})
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_log_handlers_pass_both_methods(tmp_path: Path) -> None:
    program = """
import logging.config
config = {"version": 1, "handlers": {"a": {"class": "logging.handlers.RotatingFileHandler", "filename": "real"}}}
initialize = logging.FileHandler.__init__
logging.FileHandler.__init__ = lambda self, filename, *args, **kwargs: initialize(self, "own", *args, **kwargs)
logging.config.dictConfig(config)
logging.config.DictConfigurator.configure_handler = lambda self, config: logging.NullHandler()
logging.config.dictConfig(config | {"root": {"handlers": ["a"]}})
print(type(logging.root.handlers[0]).__name__)
"""
    assert run(program, tmp_path) == ["NullHandler"]
    assert os.listdir(tmp_path) == ["own"]


def test_a_parser_lists_its_options_and_calls_error() -> None:
    parser = ArgumentParser(add_help=False)
    action = parser.add_argument("--token")
    assert parser._actions == [action]
    with patch.object(parser, "error") as error:
        parser.parse_args(["--other"])
    error.assert_called_once()


@pytest.mark.parametrize(
    ("body", "length", "chunked", "will_close"),
    [(b"abNEXT", 2, False, False), (b"2\r\nab\r\n0\r\n\r\nNEXT", None, True, False), (b"ab", None, False, True)],
)
def test_four_attributes_decide_where_a_body_ends(body: bytes, length: Any, chunked: bool, will_close: bool) -> None:
    class Response(HTTPResponse):
        def begin(self: Any) -> None:
            assert self._read_status() == ("HTTP/1.1", 200, "OK\r\n")
            assert self.fp.readline() == b"\r\n"
            vars(self).update(length=length, chunked=chunked, chunk_left=None, will_close=will_close)

    peer = Mock(makefile=Mock(return_value=io.BytesIO(b"HTTP/1.1 200 OK\r\n\r\n" + body)))
    connection: Any = HTTPConnection("127.0.0.1", 0, timeout=5)
    connection._create_connection = Mock(return_value=peer)
    connection.response_class = Response
    connection.request("GET", "/")
    connection._create_connection.assert_called_once_with(("127.0.0.1", 0), 5, None)
    assert connection.getresponse().read() == b"ab"
    assert peer.close.called == will_close


async def test_all_data_of_a_stream_passes_feed_data() -> None:
    ours, theirs = socket.socketpair()
    reader, writer = await asyncio.open_connection(sock=ours)
    with closing(writer), patch.object(reader, "feed_data") as feed:
        with theirs:
            theirs.sendall(b"a")
        assert await reader.read() == b""
    await writer.wait_closed()
    feed.assert_called_once_with(b"a")


def test_the_parameters_of_file_functions() -> None:
    """The replacements accept their paths under these names. tests/unit/deploy/isolation uses them."""
    functions: dict[str, list[Any]] = {
        "(file, mode='r',": [open, io.open],
        "(path, flags, mode=511, *, dir_fd=None)": [os.open],
        "(path, mode=511, *, dir_fd=None)": [os.mkdir],
        "(path, *, dir_fd=None)": [os.lstat, os.remove, os.rmdir, os.unlink],
        "(src, dst, *,": [os.rename, os.replace],
        "(path": [os.access, os.listdir, os.scandir, os.path.lexists, shutil.rmtree],
    }
    for start, group in functions.items():
        for function in group:
            assert str(inspect.signature(function)).startswith(start), function
    assert "dir" in inspect.signature(tempfile.NamedTemporaryFile).parameters
    # These have no signature.
    with pytest.raises(FileNotFoundError):
        os.chmod(path="", mode=0)
    with pytest.raises(FileNotFoundError):
        os.utime(path="")
    sqlite3.connect(database=":memory:").close()
    assert sqlite3.connect is sqlite3.dbapi2.connect


def test_the_temporary_directory_is_chosen_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", None)
    assert tempfile.gettempdir() == str(tmp_path)


def test_the_frame_of_a_waiting_thread_is_in_the_module_threading() -> None:
    done = threading.Event()
    waiter = threading.Thread(target=lambda: done.wait())
    joiner = threading.Thread(target=lambda: waiter.join())
    waiter.start()
    joiner.start()
    try:
        deadline = time.monotonic() + 10
        for thread, names in ((waiter, {"wait"}), (joiner, {"join", "_wait_for_tstate_lock"})):
            while (frame := sys._current_frames()[thread.ident or 0]).f_code.co_name not in names:
                assert time.monotonic() < deadline
                time.sleep(0.001)
            assert frame.f_globals is vars(threading)
    finally:
        done.set()
        joiner.join()


def test_a_thread_keeps_its_function() -> None:
    assert vars(threading.Thread(target=print))["_target"] is print
