"""Linux's part of the isolation, which also confines C libraries and other programs. It needs no privileges.

The numbers are those of linux/landlock.h, linux/prctl.h and linux/sched.h.
"""

import ctypes
import os
import struct
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

_CREATE_RULESET = 444  # these three are Landlock's system calls
_ADD_RULE = 445
_RESTRICT_SELF = 446
_GET_VERSION = 1
_PATH_BENEATH = 1
_WRITE_FILE = 1 << 1
_CHANGE_DIRECTORY = sum(1 << bit for bit in range(4, 14))  # each right from REMOVE_DIR to REFER
_REFER = 1 << 13  # a move or link to another directory
_TRUNCATE = 1 << 14  # since version 3
_CONNECT_TCP = 1 << 1  # since version 4
_NO_NEW_PRIVS = 38
_NEW_USER = 0x10000000
_NEW_NETWORK = 0x40000000


def can_confine_writes() -> bool:
    return _landlock_version() >= 2  # version 1 forbids each move to another directory


def confine_writes(directories: Iterable[str]) -> bool:
    """Let this thread and its descendants write only there. They cannot mount afterwards. Return True on success."""
    if not can_confine_writes():
        return False
    rights = _WRITE_FILE | _CHANGE_DIRECTORY
    if _landlock_version() >= 3:
        rights |= _TRUNCATE
    allowed = dict.fromkeys([*directories, "/dev/shm"], rights) | {"/dev": _WRITE_FILE}
    return _restrict(struct.pack("Q", rights), allowed)


def leave_network() -> bool:
    """Block the network for this thread and its descendants, or else at least TCP. Return True on success."""
    if sys.platform == "linux" and _enter_empty_network():
        return True
    if _landlock_version() < 4:
        return False
    # Beside the layer of `confine_writes`, Linux denies REFER in each layer that does not grant it.
    return _restrict(struct.pack("QQ", _REFER, _CONNECT_TCP), {"/": _REFER})


def count_refused_connections() -> int:
    """Return how often this thread's empty network had no route. In any other network, return 0."""
    try:
        names, values = Path("/proc/thread-self/net/snmp").read_text().splitlines()[:2]
    except OSError:  # not Linux
        return 0
    counters = dict(zip(names.split(), values.split(), strict=True))
    is_empty = counters["InReceives"] == "0"
    return int(counters["OutNoRoutes"]) if is_empty else 0


def _enter_empty_network() -> bool:
    """Move this thread into a new network namespace. Without privileges, that needs a new user namespace, too."""
    unshare = ctypes.CDLL(None).unshare
    if unshare(_NEW_NETWORK) == 0:
        return True
    user = os.geteuid()
    group = os.getegid()
    if unshare(_NEW_USER | _NEW_NETWORK) != 0:
        return False
    for name, text in {"uid_map": f"{user} {user} 1", "setgroups": "deny", "gid_map": f"{group} {group} 1"}.items():
        with suppress(OSError):  # the process then appears as "nobody", with unchanged rights
            Path("/proc/self", name).write_text(text)
    return True


def _restrict(handled: bytes, allowed: dict[str, int]) -> bool:
    """Deny the rights in `handled`, a struct landlock_ruleset_attr, except those `allowed` below each directory."""
    ruleset = _system_call(_CREATE_RULESET, handled, len(handled), 0)
    if ruleset < 0:
        return False
    try:
        for path in filter(os.path.isdir, allowed):
            directory = os.open(path, os.O_PATH)
            rule = struct.pack("=Qi", allowed[path], directory)  # a struct landlock_path_beneath_attr
            _system_call(_ADD_RULE, ruleset, _PATH_BENEATH, rule, 0)
            os.close(directory)
        ctypes.CDLL(None).prctl(_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))  # Landlock requires it
        return _system_call(_RESTRICT_SELF, ruleset, 0) == 0
    finally:
        os.close(ruleset)


def _landlock_version() -> int:
    return _system_call(_CREATE_RULESET, 0, 0, _GET_VERSION) if sys.platform == "linux" else 0


def _system_call(*arguments: int | bytes) -> int:
    values = [ctypes.c_long(argument) if isinstance(argument, int) else argument for argument in arguments]
    return int(ctypes.CDLL(None).syscall(*values))
