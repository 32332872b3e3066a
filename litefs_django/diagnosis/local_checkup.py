"""Check this machine's supervisor and LiteFS: their ports and the mount."""

import errno
import json
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import psutil

from litefs_django.conf.changed_settings import as_text, changes
from litefs_django.conf.directories import real_mount_path
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.health.deploy_commands import DEPLOY, RESTART, with_command
from litefs_django.health.status.results import Finding
from litefs_django.ipc.node_file import ACCESS_HINT, NodeFile, is_litefs_up
from litefs_django.litefs.mount import NAMESPACE_HINT, LiteFSMount
from litefs_django.supervisor.start.launch import SUPERVISOR_CONFIG
from litefs_django.supervisor.start.listening import bind_problem
from litefs_django.supervisor.watches.activity import is_stopped
from litefs_django.system.errors import MountError
from litefs_django.system.mount_table import is_mounted, unmount_command
from litefs_django.system.threads import run_in_thread

MountState = Literal["none", "responds", "hangs", "stale", "forbidden"]

_MOUNT_TIMEOUT = 1.0  # seconds
_RESTART_AFTER_CHANGE = "If you have changed the settings, restart litefs_run."


@dataclass(frozen=True, slots=True)
class LocalState:
    """The state of this node.

    `generation` is the node file's: None if no supervisor responds, odd while LiteFS is down. `unresponsive_pid` is
    the process id of a supervisor that does not respond.
    """

    generation: int | None
    mount: MountState
    unresponsive_pid: int | None = None

    @property
    def is_running(self) -> bool:
        """True if a supervisor exists or something is mounted."""
        return self.generation is not None or self.unresponsive_pid is not None or self.mount != "none"


def mount_state(mount_path: Path) -> MountState:
    """Return the state of the mount. Access it in a thread, because access blocks while LiteFS is stopped."""
    if not is_mounted(real_mount_path(mount_path)):
        return "none"
    try:
        # Not the root directory, which the kernel caches.
        run_in_thread(LiteFSMount(mount_path).lag).result(_MOUNT_TIMEOUT)
    except TimeoutError:
        return "hangs"
    except MountError as error:
        is_forbidden = getattr(error.__cause__, "errno", None) in (errno.EACCES, errno.EPERM)
        return "forbidden" if is_forbidden else "stale"
    return "responds"


def check_relay_port(settings: LiteFSSettings, *, is_supervised: bool) -> Finding:
    """Check that RELAY_PORT is in use while litefs_run is running, and free otherwise."""
    this = settings.cluster.this_node
    address = f"{settings.relay_host}, port {this.relay_port} (RELAY_PORT)"
    problem = bind_problem(settings.relay_host, this.relay_port)
    if problem is None:
        if not is_supervised:
            return Finding("ok", "port", f"{address} is free")
        message = f"No process listens on {address}, but the other nodes connect to it."
        hint = with_command(_RESTART_AFTER_CHANGE, DEPLOY)
    elif problem.errno == errno.EADDRINUSE:
        if is_supervised:
            return Finding("ok", "port", f"the lease process listens on {address}")
        message = f"Another process uses {address}."
        hint = 'Stop it, or set another "RELAY_PORT" for this node.'
    else:
        message = f"Cannot listen on {address}: {problem.strerror}."
        hint = 'Set "ADDRESS" to an address of this machine, or LITEFS["BIND_ADDRESS"] to \'0.0.0.0\'.'
    return Finding("error", "port", message, hint)


def check_supervisor(settings: LiteFSSettings, state: LocalState) -> Finding:
    """Check that litefs_run and LiteFS are running. A node that is down may be down on purpose: that is a warning."""
    this = settings.cluster.this_node
    if NodeFile(settings.run_path).is_forbidden:
        message = f"User {os.geteuid()} has no access to {settings.run_path}."
        return Finding("error", "supervisor", message, ACCESS_HINT)
    pid = state.unresponsive_pid
    if pid is not None:
        if is_stopped(pid):
            message = f"litefs_run is suspended (process {pid})."
            hint = f"Run: kill -CONT {pid}"
        else:
            message = f"litefs_run does not respond (process {pid})."
            hint = with_command("Restart it.", RESTART)
        return Finding("error", "supervisor", message, hint)
    if not state.is_running:
        command = "litefs_run --witness" if this.is_witness else "litefs_run -- COMMAND"
        hint = with_command(f"Run: manage.py {command}", RESTART)
        return Finding("warning", "supervisor", f"This node, {this.name!r}, is down.", hint)
    if this.is_witness:
        return Finding("ok", "supervisor", "litefs_run is running; this node is a witness")
    if state.generation is None:
        hint = "Start LiteFS with litefs_run, which restarts it and reopens connections after a failure."
        return Finding("warning", "supervisor", "litefs_run is not running.", hint)
    if not is_litefs_up(state.generation):
        hint = "litefs_run restarts it. Its output contains the reason."
        return Finding("error", "supervisor", "litefs_run is running, but LiteFS is down or still starting.", hint)
    return Finding("ok", "supervisor", "litefs_run and LiteFS are running")


def check_changed_settings(settings: LiteFSSettings) -> Iterator[Finding]:
    """Check that litefs_run was started with the current settings, if this user can read its files."""
    try:
        config = json.loads((settings.run_path / SUPERVISOR_CONFIG).read_text("utf-8"))
    except OSError, ValueError:
        return
    if found := ", ".join(changes(config.get("settings", {}), as_text(settings))):
        message = f"Changed since litefs_run was started on {settings.cluster.this_name}: {found}."
        yield Finding("warning", "settings", message, with_command("Restart litefs_run.", RESTART))


def check_mount(settings: LiteFSSettings, state: LocalState) -> Iterator[Finding]:
    """Yield the state of the mount, unless it is missing because LiteFS is down."""
    path = settings.mount_path
    pid = _find_litefs_process(settings)
    if state.mount == "responds":
        process = f" (process {pid})" if pid is not None else ""
        yield Finding("ok", "mount", f"LiteFS responds on {path}{process}")
    elif state.mount == "hangs":
        message = f"LiteFS does not respond on {path}"
        hint = "Kill its process: litefs_run restarts LiteFS."
        if pid is not None and is_stopped(pid):
            message = f"{message}: process {pid} is stopped"
            hint = f"Run: kill -CONT {pid}"
        yield Finding("error", "mount", f"{message}.", hint)
    elif state.mount == "stale":
        command = unmount_command(path)
        hint = f"litefs_run unmounts it when it starts. To do it now, run: {' '.join(command)}"
        yield Finding("error", "mount", f"LiteFS has exited and left {path} mounted.", hint)
    elif state.mount == "forbidden":
        yield Finding("error", "mount", f"User {os.geteuid()} has no access to {path}.", ACCESS_HINT)
    elif is_litefs_up(state.generation):
        hint = with_command(NAMESPACE_HINT, RESTART)
        yield Finding("error", "mount", f"LiteFS is not mounted at {path} for this process.", hint)


def _find_litefs_process(settings: LiteFSSettings) -> int | None:
    """Return the id of the process that listens at LiteFS's address; None if there is none, or it is another user's."""
    address = NodeFile(settings.run_path).litefs_address()
    for each in psutil.net_connections("tcp4"):
        if each.status == psutil.CONN_LISTEN and ":".join(map(str, each.laddr)) == address:
            return each.pid
    return None
