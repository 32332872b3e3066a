"""Checks of LITEFS and DATABASES."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from django.apps import AppConfig
from django.conf import settings
from django.core.checks import CheckMessage, Error, Warning, register

from litefs_django import conf
from litefs_django._litefs.config.directories import overlap, real_mount_path
from litefs_django._litefs.errors import SettingsError
from litefs_django.checks.base import TAG, is_litefs_mounted, node_count, valid_settings
from litefs_django.db.backends.sqlite3.sql_parser import parse_pragma


@register(TAG, "litefs_settings")
def check_settings(app_configs: Sequence[AppConfig] | None, **kwargs: Any) -> list[CheckMessage]:
    """Report each mistake in LITEFS and in the NAME of a database (E002 to E008), and missing packages (E050).

    `_litefs/config/parse.py` collects the mistakes, each with its id.
    """
    if not conf.is_enabled():
        return []
    try:
        conf.read()
    except SettingsError as error:
        return [
            Error(f"{problem.setting}: {problem.message}", hint=problem.hint, id=f"litefs_django.{problem.code}")
            for problem in error.problems
        ]
    return []


@register(TAG, "litefs_settings")
def check_voters(app_configs: Sequence[AppConfig] | None, **kwargs: Any) -> list[CheckMessage]:
    """Warn about an even number of Raft nodes (W040)."""
    configured = valid_settings()
    if configured is None or not configured.has_lease_process or len(configured.cluster.nodes) % 2:
        return []
    count = len(configured.cluster.nodes)
    return [
        Warning(
            f'LITEFS["NODES"]: Raft needs a majority, so {count} nodes tolerate no more failures ({count // 2 - 1}) '
            f"than {count - 1}.",
            hint='Add a node, or a witness ("WITNESS": True), which votes but stores no data.',
            id="litefs_django.W040",
        )
    ]


@register(TAG, "litefs_directories")
def check_mount_path(app_configs: Sequence[AppConfig] | None, **kwargs: Any) -> list[CheckMessage]:
    """Report files in MOUNT_PATH while LiteFS is not mounted (E009)."""
    configured = valid_settings()
    if configured is None or sys.platform != "linux" or is_litefs_mounted(configured):
        return []
    try:
        names = sorted(os.listdir(configured.mount_path))
    except OSError:
        return []
    if not names:
        return []
    return [
        Error(
            f'LITEFS["MOUNT_PATH"]: {str(configured.mount_path)!r} contains files, but LiteFS is not mounted there: '
            f"{', '.join(names[:5])}{', ...' if len(names) > 5 else ''}",
            hint="Move them away: the mount would hide them. A database among them was written without LiteFS and "
            "exists only on this machine.",
            id="litefs_django.E009",
        )
    ]


@register(TAG, "litefs_directories")
def check_overlaps(app_configs: Sequence[AppConfig] | None, **kwargs: Any) -> list[CheckMessage]:
    """Report a DATA_PATH or RUN_PATH that overlaps MOUNT_PATH through a symbolic link (E020; without one E006)."""
    configured = valid_settings()
    if configured is None or sys.platform != "linux":
        return []
    return [
        Error(
            f'LITEFS["{key}"]: {str(path)!r} resolves to {str(real)!r}, which overlaps LITEFS["MOUNT_PATH"] '
            f"{str(configured.mount_path)!r}.",
            hint="Choose a directory outside the mount, which holds only databases.",
            id="litefs_django.E020",
        )
        for key, path in (("DATA_PATH", configured.data_path), ("RUN_PATH", configured.run_path))
        if (real := overlap(path, configured.mount_path))
    ]


@register(TAG, "litefs_directories")
def check_backup_path(app_configs: Sequence[AppConfig] | None, **kwargs: Any) -> list[CheckMessage]:
    """Report a BACKUP in MOUNT_PATH or DATA_PATH (E006)."""
    configured = valid_settings()
    if configured is None or sys.platform != "linux" or not (configured.backup or "").startswith("file:"):
        return []
    path = Path(unquote(urlsplit(configured.backup or "").path))
    return [
        Error(
            f'LITEFS["BACKUP"]: {configured.backup!r} is in LITEFS["{key}"] {str(directory)!r}.',
            hint="Choose a directory on another disk, or object storage.",
            id="litefs_django.E006",
        )
        for key, directory in (("MOUNT_PATH", configured.mount_path), ("DATA_PATH", configured.data_path))
        if (real := overlap(path, directory)) and real.is_relative_to(real_mount_path(directory))
    ]


@register(TAG, "litefs_settings")
def check_engines(app_configs: Sequence[AppConfig] | None, **kwargs: Any) -> list[CheckMessage]:
    """Warn about SQLite databases that LiteFS does not replicate (W001)."""
    return engine_warnings() if node_count() else []


def engine_warnings() -> list[CheckMessage]:
    return [
        Warning(
            f'DATABASES["{alias}"]["ENGINE"]: {database["ENGINE"]!r} is not replicated, so each node has its own data.',
            hint=f"Use {conf.ENGINE!r}, or a backend that extends it. If each node may have its own data, silence "
            '"litefs_django.W001".',
            id="litefs_django.W001",
        )
        for alias, database in settings.DATABASES.items()
        if is_other_sqlite(database)
    ]


@register(TAG, "litefs_settings")
def check_mounted_engines(app_configs: Sequence[AppConfig] | None, **kwargs: Any) -> list[CheckMessage]:
    """Report databases on the mount that use another SQLite ENGINE (E017)."""
    configured = valid_settings()
    if configured is None:
        return []
    return [
        Error(
            f'DATABASES["{alias}"]["ENGINE"]: {database["ENGINE"]!r} can lose committed transactions of '
            f'{str(database["NAME"])!r}, which is on LITEFS["MOUNT_PATH"].',
            hint=f"Use {conf.ENGINE!r}, or a backend that extends it.",
            id="litefs_django.E017",
        )
        for alias, database in settings.DATABASES.items()
        if is_other_sqlite(database) and Path(str(database.get("NAME", ""))).is_relative_to(configured.mount_path)
    ]


def is_other_sqlite(database: dict[str, Any]) -> bool:
    """Return True for a SQLite database outside of LiteFS that is a file."""
    engine = str(database.get("ENGINE", ""))
    is_sqlite = any(name in engine for name in ("sqlite", "spatialite"))
    return is_sqlite and not conf.uses_litefs(database) and not conf.is_in_memory(database)


@register(TAG, "litefs_settings")
def check_init_commands(app_configs: Sequence[AppConfig] | None, **kwargs: Any) -> list[CheckMessage]:
    """Warn about PRAGMAs that have no effect on LiteFS (W011)."""
    if not conf.is_enabled():
        return []
    return [
        Warning(
            f'DATABASES["{alias}"]["OPTIONS"]["init_command"]: on LiteFS, {" and ".join(ignored)} '
            f"{'has' if len(ignored) == 1 else 'have'} no effect.",
            hint="Remove this from init_command. LiteFS needs WAL mode and SQLite's automatic checkpoints.",
            id="litefs_django.W011",
        )
        for alias, database in settings.DATABASES.items()
        if conf.uses_litefs(database) and (ignored := _ignored_pragmas(database))
    ]


def _ignored_pragmas(database: dict[str, Any]) -> list[str]:
    statements = str(database.get("OPTIONS", {}).get("init_command", "")).split(";")
    return [sql.strip() for sql in statements if (pragma := parse_pragma(sql)) and pragma.is_ignored]
