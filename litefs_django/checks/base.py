"""Settings and state that several checks read."""

from __future__ import annotations

from litefs_django import conf
from litefs_django._litefs.config.directories import real_mount_path
from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django._litefs.errors import SettingsError
from litefs_django._litefs.system.mount_table import is_mounted

TAG = "litefs"


def valid_settings() -> LiteFSSettings | None:
    """Return the settings; None if LiteFS is disabled or LITEFS has mistakes, which check_settings reports."""
    if not conf.is_enabled():
        return None
    try:
        return conf.read()
    except SettingsError:
        return None


def data_node_settings() -> LiteFSSettings | None:
    """Return valid_settings(), but None on a witness, which runs no LiteFS."""
    configured = valid_settings()
    return None if configured is None or configured.cluster.this_node.is_witness else configured


def node_count() -> int:
    """Return the number of nodes that store the databases; 0 if there is only one, or LiteFS is disabled."""
    configured = valid_settings()
    count = 0 if configured is None else len(configured.cluster.data_nodes)
    return count if count > 1 else 0


def is_litefs_mounted(settings: LiteFSSettings) -> bool:
    """Return True if the kernel lists a LiteFS mount at MOUNT_PATH, even if LiteFS hangs or has died. Linux only."""
    return is_mounted(real_mount_path(settings.mount_path))
