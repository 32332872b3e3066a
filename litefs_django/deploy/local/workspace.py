"""The directory of a project's local cluster, through which commands in other terminals reach its launcher.

The launcher holds a lock on the directory. It writes `nodes.json` once the nodes serve, and removes a file like
`web1.kill` when it has done that. Commands on the nodes share a lock on `commands`, and end without `nodes.json`.
"""

import fcntl
import hashlib
import json
import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from litefs_django.deploy.local.nodes import NodeError, find_primary, unmount_all
from litefs_django.system.atomic_file import write_atomically
from litefs_django.system.json_records import from_json, to_json
from litefs_django.system.paths import exists, private_directory
from litefs_django.system.waiting import wait_for

NAMES = ("web1", "web2", "web3")
_COMMAND_TIMEOUT = 5.0  # seconds for the commands of other terminals to end


@dataclass(frozen=True)
class Address:
    """The entry of a node in `nodes.json`."""

    port: int
    pid: int | None  # None while the node is down
    directory: str  # for its commands
    variables: dict[str, str]


class Workspace:
    def __init__(self, manage_py: Path) -> None:
        project = hashlib.sha256(os.fsencode(manage_py)).hexdigest()[:8]
        self.path = Path(tempfile.gettempdir(), f"litefs-local-{os.geteuid()}-{project}").resolve()

    @contextmanager
    def owned(self) -> Iterator[None]:
        """Lock and empty the directory, and remove it after the block. A killed launcher may have left files in it."""
        with private_directory(self.path) as descriptor:
            if not _try_lock(descriptor, fcntl.LOCK_EX):
                raise NodeError("The project's local cluster is running already. Stop it with Ctrl-C in its terminal.")
            self._empty()
            try:
                yield
            finally:
                self._empty()
                self.path.rmdir()

    def _empty(self) -> None:
        unmount_all(self.path)
        for directory, _, _ in os.walk(self.path):
            with suppress(FileNotFoundError):
                os.chmod(directory, 0o700)  # copies of uploads are read-only
        for path in self.path.iterdir():
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()

    def publish(self, addresses: dict[str, Address]) -> None:
        write_atomically(self.path / "nodes.json", to_json(addresses))

    def withdraw(self) -> None:
        """Tell the commands of other terminals to end, and wait for that."""
        (self.path / "nodes.json").unlink(missing_ok=True)
        with (self.path / "commands").open("a") as lock:
            wait_for(lambda: _try_lock(lock.fileno(), fcntl.LOCK_EX), _COMMAND_TIMEOUT, pause=0.05)

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Let `withdraw` wait for this block."""
        with (self.path / "commands").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
            yield

    def addresses(self) -> dict[str, Address]:
        """Return the address of each node by its name; none unless the cluster runs."""
        with suppress(FileNotFoundError):
            text = (self.path / "nodes.json").read_text()
            with private_directory(self.path) as descriptor:
                if not _try_lock(descriptor, fcntl.LOCK_SH):  # a killed launcher leaves the file, but no lock
                    return {name: from_json(Address, fields) for name, fields in json.loads(text).items()}
        return {}

    def primary(self) -> str | None:
        running = {name: node for name, node in self.addresses().items() if node.pid}
        return find_primary({name: Path(node.variables["LITEFS_MOUNT_PATH"]) for name, node in running.items()})

    def read(self) -> dict[str, Address]:
        """Return `addresses`. Raise NodeError unless the cluster runs."""
        if addresses := self.addresses():
            return addresses
        raise NodeError(
            'No local cluster of this project is ready. Run "manage.py litefs_local" in another terminal, and wait '
            "for its URLs."
        )

    def request(self, name: str, action: str) -> None:
        """Ask the launcher to "kill" or "start" a node, and wait until it has. Raise NodeError if the launcher ends."""
        self.read()
        path = self.path / f"{name}.{action}"
        path.touch()
        while exists(path):
            time.sleep(0.05)
            self.read()

    def requests(self) -> Iterator[tuple[str, str]]:
        """Yield each requested node and action. A request counts as done when the caller asks for the next one."""
        for name in NAMES:
            for action in ("kill", "start"):
                path = self.path / f"{name}.{action}"
                if exists(path):
                    yield name, action
                    path.unlink()


def _try_lock(descriptor: int, kind: int) -> bool:
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
