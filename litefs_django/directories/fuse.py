"""Linux's protocol for file systems in a process (fuse(4), include/uapi/linux/fuse.h).

libfuse's simple API has one inode for each path, and its other API has no binding that installs without a compiler.
"""

import errno
import fcntl
import logging
import mmap
import os
import socket
import stat
import struct
import subprocess
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from litefs_django.directories.database import CHUNK_SIZE
from litefs_django.directories.tree import TreeEntry, as_error

logger = logging.getLogger("litefs_django.directories")

ROOT = 1  # the inode number of the mount itself
NAME_MAX = 255  # bytes

# The attributes that a `set_attributes` request changes.
SET_MODE = 1 << 0
SET_USER = 1 << 1
SET_GROUP = 1 << 2
SET_SIZE = 1 << 3
SET_TIME = 1 << 5
WITH_HANDLE = 1 << 6

_MAX_THREADS = 1000  # many calls can be waiting for a primary
_IDLE_THREADS = 4
_MAX_WRITE = CHUNK_SIZE
_MAX_BACKGROUND = 64  # reads ahead, and releases, which may have to save
_MAX_PAGES = (1 << 20) // mmap.PAGESIZE  # for one read; each request costs a query
# ASYNC_READ, ATOMIC_O_TRUNC, BIG_WRITES, PARALLEL_DIROPS and MAX_PAGES
_CAPABILITIES = 1 | 1 << 3 | 1 << 5 | 1 << 18 | 1 << 22
_KEEP_CACHE = 1 << 1
_NO_FLUSH = 1 << 5
_UNKNOWN_INODE = 0xFFFFFFFF

_REQUEST = struct.Struct("=4xIQQI4xI4x")  # opcode, id, inode, user, thread
_REPLY = struct.Struct("=IiQ")  # length, error, id
_INIT = 26
_REFUSED = {13: errno.EPERM, 39: errno.ENOTTY}  # link(), ioctl()
_CLONE = 0x8004E500  # FUSE_DEV_IOC_CLONE


class Request(NamedTuple):
    """The header of a request. `thread` is 0 for Linux itself, and for a process that this one cannot see."""

    inode: int
    user: int
    thread: int


class _Operation(NamedTuple):
    """A method of the file system. Its arguments are the request, its `fields`, and the `names` that follow those."""

    method: str
    fields: str = ""
    names: int = 0
    has_data: bool = False
    has_reply: bool = True


_OPERATIONS = {
    1: _Operation("look_up", names=1),
    2: _Operation("forget", "Q", has_reply=False),
    3: _Operation("get_attributes"),
    4: _Operation("set_attributes", "I4xQQ16xq12xI4xI4xII"),
    5: _Operation("read_link"),
    6: _Operation("make_link", has_data=True),
    8: _Operation("make_node", "I12x", names=1),
    9: _Operation("make_directory", "I4x", names=1),
    10: _Operation("remove_file", names=1),
    11: _Operation("remove_directory", names=1),
    12: _Operation("rename", "Q", names=2),
    14: _Operation("open", "I"),
    15: _Operation("read", "QQI"),
    16: _Operation("write", "QQ16xI4x", has_data=True),
    17: _Operation("describe_disk"),
    18: _Operation("release", "Q"),
    20: _Operation("sync", "Q"),
    25: _Operation("flush", "Q"),
    27: _Operation("open_directory"),
    28: _Operation("read_directory", "QQI"),
    29: _Operation("release_directory", "Q"),
    34: _Operation("check_access", "I"),
    35: _Operation("create", "II8x", names=1),
    42: _Operation("forget_many", "8x", has_data=True, has_reply=False),
    45: _Operation("rename_with_flags", "QI4x", names=2),
}


def mount(path: Path, options: Iterable[str]) -> int:
    """Return the descriptor on which the requests for this directory arrive. Raise OSError."""
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            result = subprocess.run(
                ["fusermount3", "-o", ",".join(options), "--", path],
                env=os.environ | {"_FUSE_COMMFD": str(theirs.fileno())},
                pass_fds=[theirs.fileno()],
                capture_output=True,
                text=True,
                check=False,
            )
        if result.returncode:
            raise OSError(result.stderr.strip())
        _, (device,), _, _ = socket.recv_fds(ours, 1, 1)
    # If a child inherited the descriptor, calls would hang after this process dies, instead of failing.
    os.set_inheritable(device, False)
    return device


def clone(device: int) -> int:
    """Return another descriptor for the same requests. When it is closed, those that it has not answered fail."""
    copy = os.open("/dev/fuse", os.O_RDWR)
    try:
        fcntl.ioctl(copy, _CLONE, struct.pack("=I", device))
    except BaseException:
        os.close(copy)
        raise
    return copy


class Server:
    """Passes each request to a method of `file_system`, in as many threads as it takes, until the unmount.

    The methods return the reply, or None for an empty one, and raise OSError. `start_thread` may raise RuntimeError.
    """

    def __init__(self, device: int, file_system: object, start_thread: Callable[[Callable[[], None]], None]) -> None:
        self._device = device
        self._file_system = file_system
        self._start_thread = start_thread
        self._lock = threading.Lock()
        self._threads = self._idle = 1

    def serve(self) -> None:
        # The pages of a memory map take no room until they are used.
        with mmap.mmap(-1, _MAX_WRITE + 4096, flags=mmap.MAP_PRIVATE) as buffer:
            for message in self._receive(buffer):
                self._begin_work()
                self._answer(message)
                if not self._end_work():
                    return

    def _receive(self, buffer: mmap.mmap) -> Iterator[bytes]:
        while True:
            try:
                size = os.readv(self._device, [buffer])
            except FileNotFoundError:  # the caller has been killed
                continue
            except OSError as error:
                if error.errno in (errno.ENODEV, errno.ECONNABORTED):
                    return
                raise
            yield buffer[:size]

    def _begin_work(self) -> None:
        """Leave a thread for the next request."""
        with self._lock:
            self._idle -= 1
            if not self._idle and self._threads < _MAX_THREADS:
                with suppress(RuntimeError):  # the next request waits for one of the others
                    self._start_thread(self.serve)
                    self._threads += 1
                    self._idle += 1

    def _end_work(self) -> bool:
        """Return False if this thread is no longer needed."""
        with self._lock:
            if self._idle >= _IDLE_THREADS:
                self._threads -= 1
                return False
            self._idle += 1
            return True

    def _answer(self, message: bytes) -> None:
        opcode, request_id, *fields = _REQUEST.unpack_from(message)
        number = 0
        reply = b""
        try:
            reply = self._call(opcode, Request(*fields), memoryview(message)[_REQUEST.size :])
        except OSError as error:
            number = error.errno or errno.EIO
        except Exception:
            logger.exception("internal error in request %d of FUSE", opcode)
            number = errno.EIO
        if opcode not in _OPERATIONS or _OPERATIONS[opcode].has_reply:
            with suppress(FileNotFoundError):  # Linux no longer waits for it
                os.writev(self._device, [_REPLY.pack(_REPLY.size + len(reply), -number, request_id), reply])

    def _call(self, opcode: int, request: Request, body: memoryview) -> bytes:
        if opcode == _INIT:
            return _initialize(*struct.unpack_from("=8xII", body))
        operation = _OPERATIONS.get(opcode)
        if operation is None:
            # After ENOSYS, Linux does without that kind of request.
            raise as_error(_REFUSED.get(opcode, errno.ENOSYS))
        arguments = list(struct.unpack_from(f"={operation.fields}", body))
        rest = body[struct.calcsize(f"={operation.fields}") :]
        if operation.has_data:
            arguments.append(rest)
        else:
            arguments += map(_decode_name, bytes(rest).split(b"\0")[: operation.names])
        return getattr(self._file_system, operation.method)(request, *arguments) or b""


def _initialize(read_ahead: int, capabilities: int) -> bytes:
    version = (7, 31)
    limits = (_MAX_BACKGROUND, _MAX_BACKGROUND * 3 // 4, _MAX_WRITE)
    time_unit = 1  # nanosecond
    accepted = capabilities & _CAPABILITIES
    return struct.pack("=IIIIHHIIH34x", *version, read_ahead, accepted, *limits, time_unit, _MAX_PAGES)


def _decode_name(name: bytes) -> str:
    if len(name) > NAME_MAX:
        raise as_error(errno.ENAMETOOLONG)
    try:
        return name.decode()
    except UnicodeDecodeError:
        raise as_error(errno.EILSEQ) from None


def parse_link(data: memoryview) -> tuple[str, str]:
    """Return the name and the target of a new symbolic link."""
    name, target, _ = bytes(data).split(b"\0", 2)
    return _decode_name(name), os.fsdecode(target)


def parse_forgotten(data: memoryview) -> Iterable[tuple[int, int]]:
    """Return each inode's number, and how many of its lookups Linux has forgotten."""
    return struct.iter_unpack("=QQ", data)


# Replies. Other nodes change names and attributes, so Linux may keep them for 0 seconds.


def as_attributes(inode: int, entry: TreeEntry, links: int) -> bytes:
    return bytes(16) + _pack_attributes(inode, entry, links)


def as_name(inode: int, entry: TreeEntry) -> bytes:
    return struct.pack("=Q32x", inode) + _pack_attributes(inode, entry, 1)


def _pack_attributes(inode: int, entry: TreeEntry, links: int) -> bytes:
    times = (entry.modified, entry.modified, entry.changed)
    seconds, nanoseconds = zip(*(divmod(time, 10**9) for time in times), strict=True)
    blocks = (entry.size + 511) // 512
    rest = (entry.mode, links, os.getuid(), os.getgid(), CHUNK_SIZE)
    return struct.pack("=3Q3q3I4I4xI4x", inode, entry.size, blocks, *seconds, *nanoseconds, *rest)


def as_handle(handle: int, *, needs_flush: bool = True) -> bytes:
    """Return the reply to open(). Linux may keep the inode's cached pages, because it sees each change of them."""
    return struct.pack("=QI4x", handle, _KEEP_CACHE | (0 if needs_flush else _NO_FLUSH))


def as_written(size: int) -> bytes:
    return struct.pack("=I4x", size)


def as_disk(disk: os.statvfs_result) -> bytes:
    counts = (disk.f_blocks, disk.f_bfree, disk.f_bavail, disk.f_files, disk.f_ffree)
    return struct.pack("=5Q3I28x", *counts, disk.f_bsize, NAME_MAX, disk.f_frsize)


def as_listing(modes: Sequence[tuple[str, int]], first: int, size: int) -> bytes:
    """Return as many names from the index `first` on as fit into `size` bytes."""
    listing = bytearray()
    for index in range(first, len(modes)):
        name, mode = modes[index]
        encoded = name.encode()
        record = struct.pack("=QQII", _UNKNOWN_INODE, index + 1, len(encoded), stat.S_IFMT(mode) >> 12) + encoded
        record += bytes(-len(record) % 8)
        if len(listing) + len(record) > size:
            break
        listing += record
    return bytes(listing)
