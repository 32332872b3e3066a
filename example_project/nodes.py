"""The example's nodes: those of litefs_local, with the example's own settings, and with more faults."""

import secrets
import signal
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from litefs_django.deploy.local import nodes
from litefs_django.deploy.local.nodes import NodeError as NodeError

HERE = Path(__file__).resolve().parent
MANAGE = [sys.executable, str(HERE / "manage.py")]
NAMES = ("node1", "node2", "node3")
# gunicorn would create its control socket in the home directory.
GUNICORN = ("gunicorn", "board_site.wsgi", f"--chdir={HERE}", "--no-control-socket", "--workers=2", "--threads=4")
UVICORN = ("uvicorn", "board_site.asgi:application", f"--app-dir={HERE}", "--lifespan=off")


class Node(nodes.Node):
    def __init__(self, name: str, port: int, variables: Mapping[str, str], *, is_async: bool, show: bool) -> None:
        server = (*UVICORN, f"--port={port}") if is_async else (*GUNICORN, f"--bind=127.0.0.1:{port}")
        arguments = ["--migrate", "--", sys.executable, "-m", *server]
        super().__init__(name, port, MANAGE, arguments, {"DJANGO_SETTINGS_MODULE": "board_site.settings", **variables})
        self.show = show
        self.paused: list[int] = []  # process ids

    def pause(self) -> None:
        """Stop all processes of the node, as if its machine were suspended."""
        assert self.process is not None
        # The supervisor first: it would restart the others.
        nodes.send_signal(signal.SIGSTOP, self.process.pid)
        self.paused = [*nodes.descendants(self.process.pid), self.process.pid]
        nodes.send_signal(signal.SIGSTOP, *self.paused)

    def resume(self) -> None:
        """End `pause`. If the supervisor was killed meanwhile, the other processes exit now."""
        nodes.send_signal(signal.SIGCONT, *self.paused)

    def remove_mount(self) -> None:
        """Remove the mount that a killed node leaves behind."""
        nodes.unmount_all(self.mount_path.parent)

    def pids(self) -> dict[str, int]:
        """Return the process ids of LiteFS ("litefs") and the server ("application"), if they are running."""
        assert self.process is not None
        found: dict[str, int] = {}
        for pid in Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split():
            with suppress(OSError):  # the process may have exited
                command = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
                if command[1:2] == ["mount"]:
                    found["litefs"] = int(pid)
                elif {"gunicorn", "uvicorn"} & {*command}:
                    found["application"] = int(pid)
        return found


def cluster(directory: Path, *, is_async: bool, show: bool) -> list[Node]:
    """Return three nodes that elect their primary. `is_async` selects ASGI."""
    ports = dict(zip(NAMES, nodes.free_ports(len(NAMES)), strict=True))
    key = secrets.token_urlsafe(50)
    return [
        Node(name, ports[name], {"SECRET_KEY": key, **variables}, is_async=is_async, show=show)
        for name, variables in nodes.node_variables(directory, ports).items()
    ]


def plain_node(directory: Path, *, is_async: bool) -> Node:
    """Return a node on plain SQLite. DEBUG disables LiteFS."""
    variables = {"DEBUG": "1", "DATABASE_NAME": str(directory / "db.sqlite3")}
    return Node("site", nodes.free_ports(1)[0], variables, is_async=is_async, show=True)
