"""Checks of the machine that runs LiteFS, as the user who runs them: `check --deploy` only."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

from django.core.checks import CheckMessage, Error, Warning

from litefs_django.checks.base import (
    check,
    data_node_settings,
    is_litefs_mounted,
    own_litefs_settings,
    supervised_settings,
)
from litefs_django.conf.directories import directory_problem, real_mount_path, real_shared_path, temporary_directory
from litefs_django.conf.own_litefs import RUN_PATH_HINT
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.litefs.install import apparmor, binary, requirements
from litefs_django.system.errors import BinaryError
from litefs_django.system.mount_table import file_system_of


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
