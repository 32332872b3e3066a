"""Checks of the machine that runs LiteFS, as the user who runs them: `check --deploy` only."""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Iterator
from pathlib import Path

from django.core.checks import CheckMessage, Error, Warning

from litefs_django._litefs.config.directories import (
    directory_problem,
    real_mount_path,
    real_shared_path,
    temporary_directory,
)
from litefs_django._litefs.config.own_litefs import RUN_PATH_HINT
from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django._litefs.errors import BinaryError
from litefs_django._litefs.install import apparmor, binary, requirements
from litefs_django._litefs.system.mount_table import file_system_of
from litefs_django.checks.base import (
    check,
    data_node_settings,
    is_litefs_mounted,
    own_litefs_settings,
    supervised_settings,
)


@check("machine", data_node_settings, deploy=True)
def check_machine(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Report what this machine or user lacks to mount LiteFS (E010 to E013, E016, E040)."""
    if sys.platform != "linux":
        yield Error(
            f"LiteFS runs only on Linux, not on {sys.platform}.",
            hint='Use WSL 2 or a virtual machine. To develop without LiteFS, set LITEFS["ENABLED"] to False.',
            id="litefs_django.E016",
        )
        return
    for requirement in requirements.missing_requirements(os.geteuid() == 0, configured.allow_other):
        yield Error(
            f"This machine lacks {requirement.missing}, so LiteFS cannot be mounted.",
            hint=requirement.command,
            id=f"litefs_django.{requirement.code}",
        )


@check("machine", data_node_settings, deploy=True, linux_only=True)
def check_apparmor(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Warn about paths on which AppArmor does not let fusermount3 mount (W023)."""
    shared = [real_shared_path(path) for _, path in configured.shared_directories]
    if refused := apparmor.refused_paths([real_mount_path(configured.mount_path), *shared]):
        yield Warning(
            f"AppArmor ({apparmor.PROFILE}) does not let fusermount3 mount on {', '.join(map(str, refused))}.",
            hint=f"Run as root: {apparmor.command_to_allow(refused)}",
            id="litefs_django.W023",
        )


@check("binary", data_node_settings, deploy=True)
def check_binary(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Report a litefs binary that is missing (E014), does not run here or has another version (E015)."""
    path = None
    try:
        path = binary.find(configured.binary)
        binary.verify(path)
    except BinaryError as error:
        yield Error(str(error), id="litefs_django.E014" if path is None else "litefs_django.E015")


@check("directories", supervised_settings, deploy=True, linux_only=True)
def check_directories(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Report directories that litefs_run could neither use nor create (E018)."""
    paths = {"RUN_PATH": configured.run_path, "DATA_PATH": configured.data_path}
    if not configured.cluster.this_node.is_witness and not is_litefs_mounted(configured):
        paths["MOUNT_PATH"] = configured.mount_path
    for key, path in paths.items():
        if problem := directory_problem(path, may_be_link=key != "MOUNT_PATH"):
            yield Error(
                f'LITEFS["{key}"]: {str(path)!r} {problem}.',
                hint="Run this check as the user that runs litefs_run. That user must own the directory or be able to "
                "create it.",
                id="litefs_django.E018",
            )


@check("directories", own_litefs_settings, deploy=True, linux_only=True)
def check_run_path(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Report a RUN_PATH in which the writers on a site's own LiteFS cannot keep their locks (E018)."""
    if problem := directory_problem(configured.run_path):
        yield Error(
            f'LITEFS["RUN_PATH"]: {str(configured.run_path)!r} {problem}.',
            hint=RUN_PATH_HINT,
            id="litefs_django.E018",
        )


@check("directories", supervised_settings, deploy=True, linux_only=True)
def check_volume(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Warn about a DATA_PATH that ends with its container (W013)."""
    mount_point, kind = file_system_of(configured.data_path)
    # Fly.io's machines have an ordinary file system, which each deploy replaces.
    if mount_point == Path("/") and (kind in ("overlay", "fuse.fuse-overlayfs") or "FLY_MACHINE_ID" in os.environ):
        yield Warning(
            f'LITEFS["DATA_PATH"]: {str(configured.data_path)!r} is on no volume. When the containers are replaced, '
            "the databases are lost.",
            hint=f"Mount a volume on {configured.data_path}, a separate one for each node.",
            id="litefs_django.W013",
        )


@check("directories", data_node_settings, deploy=True, linux_only=True)
def check_temporary_directory(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Warn if there is no directory for temporary files (W010)."""
    if temporary_directory() is None:
        yield Warning(
            f"User {os.geteuid()} cannot create temporary files, neither in TMPDIR nor in /tmp or /var/tmp: queries "
            "that sort many rows fail.",
            hint="Mount a tmpfs or a volume on /tmp, or set the environment variable TMPDIR. litefs_run provides a "
            "directory for its own processes, but not for other commands.",
            id="litefs_django.W010",
        )


@check("port", data_node_settings, deploy=True, linux_only=True)
def check_port(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Report a port that LiteFS cannot listen on (E019)."""
    from litefs_django._litefs.start.listening import bind_problem, find_listener, host_and_port

    host, port = host_and_port(configured)
    problem = bind_problem(host, port)
    if problem is None:
        return
    message = f"{problem.strerror}."
    hint = 'Set "ADDRESS" to an address or host name of this machine.'
    if problem.errno == errno.EADDRINUSE:
        listener = find_listener(configured)
        if listener is None or listener.is_ours:
            return
        message = f"{listener} listens there."
        hint = 'Stop it, or change LITEFS["HTTP_PORT"] or "HTTP_PORT" of this node.'
    elif problem.errno == errno.EADDRNOTAVAIL:
        message = "this machine has no such address."
        hint += ' Behind NAT, set LITEFS["LITEFS_YML"] to {"http": {"addr": ":' + str(port) + '"}}.'
    elif problem.errno in (errno.EACCES, errno.EPERM):
        hint = f'User {os.geteuid()} may not use this port. Set "HTTP_PORT" to 1024 or above.'
    node = configured.cluster.this_name
    yield Error(
        f'LITEFS["NODES"]["{node}"]: LiteFS cannot listen on {host or "every interface"}, port {port}: {message}',
        hint=hint,
        id="litefs_django.E019",
    )


@check("port", data_node_settings, deploy=True)
def check_exposure(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Warn about a public address for LiteFS's HTTP API, which has no authentication (W003)."""
    from litefs_django._litefs.start.listening import host_and_port, public_addresses

    host, port = host_and_port(configured)
    if host in ("", "0.0.0.0", "::"):
        where = "on every interface of this machine"
    elif public := public_addresses(host):
        where = f"on {', '.join(sorted(map(str, public)))}, a public address"
    else:
        return
    yield Warning(
        f'LITEFS["NODES"]["{configured.cluster.this_name}"]: LiteFS listens {where} (port {port}) without '
        "authentication: anyone who can connect can read and replace every database.",
        hint="Use an address on a private network. If a firewall admits only the other nodes, silence "
        '"litefs_django.W003".',
        id="litefs_django.W003",
    )
