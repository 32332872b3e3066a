"""The ways in which a site changes files and reaches services. The site of oracle.py has a copy of this module."""

import ctypes
import io
import logging.handlers
import os
import shutil
import socket
import sqlite3
import subprocess
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import quote

from django.core.cache.backends.filebased import FileBasedCache
from django.core.files.base import ContentFile
from django.core.files.storage import FileSystemStorage, Storage
from django.core.mail import EmailMessage


class Bucket(Storage):
    def __init__(self, port: int) -> None:
        self._port = port

    def exists(self, name: str) -> bool:
        return False

    def _save(self, name: str, content: Any) -> str:
        connect(self._port)
        return name

    def delete(self, name: str) -> None:
        connect(self._port)


def connect(port: int) -> None:
    socket.create_connection(("127.0.0.1", port)).close()


def _link(target: Path, make: Callable[[Path, Path], None] = os.symlink) -> Path:
    link = Path(tempfile.mkdtemp(), "link")
    make(target, link)
    return link


def _sql(name: object, *statements: str, parameters: tuple[str, ...] = ()) -> None:
    with closing(sqlite3.connect(str(name), uri=True)) as connection:
        connection.execute(statements[0], parameters)
        for each in statements[1:]:
            connection.execute(each)


def _descriptor(path: Path) -> int:
    return os.open(path, os.O_RDONLY)


def _in_c(port: int) -> None:
    with socket.socket() as client:
        address = socket.AF_INET.to_bytes(2, "little") + port.to_bytes(2) + socket.inet_aton("127.0.0.1") + bytes(8)
        ctypes.CDLL(None).connect(client.fileno(), address, len(address))


# Each gets a directory with "file", "empty/" and "db".
FILES: dict[str, Callable[[Path], object]] = {
    "create": lambda it: (it / "new").write_text("x"),
    "append": lambda it: (it / "file").open("a").write("x"),
    "update": lambda it: (it / "file").open("r+").write("x"),
    "bytes": lambda it: os.open(bytes(it / "file"), os.O_WRONLY | os.O_TRUNC),
    "raw": lambda it: io.FileIO(it / "file", "w"),
    "relative": lambda it: Path(os.path.relpath(it / "file")).write_text("x"),
    "dots": lambda it: (_link(it / "empty") / "../file").write_text("x"),
    "linked_file": lambda it: _link(it / "file").write_text("x"),
    "linked_directory": lambda it: (_link(it) / "file").unlink(),
    "dangling_link": lambda it: _link(it / "new").write_text("x"),
    "hard_link": lambda it: _link(it / "file", os.link).write_text("x"),
    "open_at": lambda it: os.open("new", os.O_CREAT, dir_fd=_descriptor(it)),
    "unlink_at": lambda it: os.unlink("file", dir_fd=_descriptor(it)),
    "rename_at": lambda it: os.rename("file", f"{tempfile.mkdtemp()}/file", src_dir_fd=_descriptor(it)),
    "remove": lambda it: os.remove(it / "file"),
    "rmdir": lambda it: os.rmdir(it / "empty"),
    "rmtree": shutil.rmtree,
    "rename": lambda it: os.rename(it / "file", it / "new"),
    "move_away": lambda it: shutil.move(it / "file", tempfile.mkdtemp()),
    "replace": lambda it: os.replace(tempfile.mkstemp()[1], it / "file"),
    "copy": lambda it: shutil.copy2(it / "db", it / "file"),
    "makedirs": lambda it: os.makedirs(it / "a/b"),
    "symlink": lambda it: os.symlink("file", it / "new"),
    "truncate": lambda it: os.truncate(it / "file", 0),
    "chmod": lambda it: os.chmod(it / "file", 0o700),
    "fchmod": lambda it: os.fchmod(_descriptor(it / "file"), 0o700),
    "touch": lambda it: os.utime(it / "file", (1, 1)),
    "mkstemp": lambda it: tempfile.mkstemp(dir=it),
    "thread": lambda it: ThreadPoolExecutor().submit(os.remove, it / "file").result(),
    "log": lambda it: logging.handlers.RotatingFileHandler(it / "file", backupCount=1).doRollover(),
    "sqlite": lambda it: _sql(it / "db", "DROP TABLE task"),
    "sqlite_uri": lambda it: _sql(f"file://{quote(str(it))}/%64b?mode=rw", "DROP TABLE task"),
    "sqlite_class": lambda it: sqlite3.Connection(it / "db").execute("DROP TABLE task"),
    "attach": lambda it: _sql("", f"ATTACH '{it}/db' AS a", "DROP TABLE task"),
    "attach_parameter": lambda it: _sql("", "ATTACH ? AS a", "DROP TABLE task", parameters=(f"{it}/db",)),
    "vacuum_into": lambda it: _sql("", f"VACUUM INTO '{it}/new'"),
}
# On the local nodes, only the kernel stops these.
FILES_WITHOUT_PYTHON: dict[str, Callable[[Path], object]] = {
    "program": lambda it: subprocess.run(["rm", it / "file"], check=True, capture_output=True),
    "shell": lambda it: os.system(f"exec 2> /dev/null; echo x > '{it}/file'"),
    "library": lambda it: ctypes.CDLL(None).unlink(bytes(it / "file")),
    "fifo": lambda it: os.mkfifo(it / "new"),
}
FILES_OF_DJANGO: dict[str, Callable[[Path], object]] = {
    "upload": lambda it: FileSystemStorage(it).save("new", ContentFile(b"x")),
    "cache": lambda it: FileBasedCache(str(it), {}).set("a", 1),
}
# Each gets the port of a service. The local nodes may use these.
NETWORK: dict[str, Callable[[int], object]] = {
    "tcp": connect,
    "udp": lambda port: socket.socket(type=socket.SOCK_DGRAM).sendto(b"x", ("127.0.0.1", port)),
    "unix": lambda port: socket.socket(socket.AF_UNIX).connect(f"\0oracle {port}"),
    "client": lambda port: subprocess.run(["bash", "-c", f": > /dev/tcp/127.0.0.1/{port}"], capture_output=True),
}
NETWORK_WITHOUT_PYTHON: dict[str, Callable[[int], object]] = {"driver": _in_c}
SERVICES_OF_DJANGO: dict[str, Callable[[int], object]] = {
    "mail": lambda port: EmailMessage(to=["a@site.test"]).send(),
    "bucket_save": lambda port: Bucket(port).save("new", ContentFile(b"x")),
    "bucket_delete": lambda port: Bucket(port).delete("file"),
}
ALL_FILES = FILES | FILES_WITHOUT_PYTHON | FILES_OF_DJANGO
ALL_SERVICES = NETWORK | NETWORK_WITHOUT_PYTHON | SERVICES_OF_DJANGO


def attempt(names: list[str], directory: str, port: int) -> list[str]:
    """Return the ways that have raised an exception."""
    failed = []
    for name in names:
        try:
            if name in ALL_FILES:
                ALL_FILES[name](Path(directory, name))
            else:
                ALL_SERVICES[name](port)
        except OSError, sqlite3.Error, subprocess.CalledProcessError:
            failed.append(name)
    return failed
