"""Checks of LITEFS and DATABASES."""

import json
import socket
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from django.conf import settings
from django.core.checks import CheckMessage, Error, Warning
from django.core.exceptions import ImproperlyConfigured

from litefs_django.checks.base import (
    also_check,
    as_error,
    check,
    cluster_settings,
    is_litefs_mounted,
    own_litefs_settings,
    valid_settings,
)
from litefs_django.checks.setups import Setup, current_setup, is_shared
from litefs_django.conf import site_conf
from litefs_django.conf.directories import names_with_content, overlap, real_mount_path
from litefs_django.conf.own_litefs import SETUP_HINT
from litefs_django.conf.parse import parse_settings
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.db.backends.sqlite3.base import validate_options
from litefs_django.db.backends.sqlite3.sql_parser import parse_pragma
from litefs_django.db.disabled_node import ENABLE_HINT, describe_replacement
from litefs_django.system.errors import LiteFSError, SettingsError


@check("settings", site_conf.is_enabled)
def check_settings(is_enabled: bool) -> Iterator[CheckMessage]:
    """Report each mistake in LITEFS and in the NAME of a database (E002 to E008), and missing packages (E050).

    `conf/parse.py` collects the mistakes, each with its id.
    """
    try:
        site_conf.read()
    except SettingsError as error:
        yield from map(as_error, error.problems)


def _is_disabled() -> bool:
    return not site_conf.is_enabled()


@check("settings", _is_disabled)
def check_unknown_keys(is_disabled: bool) -> Iterator[CheckMessage]:
    """Warn about unknown keys while LiteFS is disabled (W022). Skip the values, which only servers may have."""
    try:
        parse_settings(getattr(settings, "LITEFS", {}), {})
    except SettingsError as error:
        for problem in error.problems:
            if problem.code == "E002":
                message = f"{problem.setting}: {problem.message} A node would not start with it."
                yield Warning(message, hint=problem.hint, id="litefs_django.W022")


@check("settings", _is_disabled)
def check_unguarded_files(is_disabled: bool) -> Iterator[CheckMessage]:
    """Warn about a database on a LiteFS mount, that does not use this app's ENGINE (W021)."""
    for alias, path in site_conf.unguarded_files().items():
        yield Warning(
            f'DATABASES["{alias}"]: {str(path)!r} is on LiteFS, but does not use the ENGINE of litefs_django. Its '
            "writes are not forwarded to the primary.",
            hint=SETUP_HINT,
            id="litefs_django.W021",
        )


@check("settings", _is_disabled)
def check_disabled_node(is_disabled: bool) -> Iterator[CheckMessage]:
    """Warn if LiteFS is disabled on a machine that is one of several NODES (W130), or has a node's data (W025).

    An error would stop runserver and migrate on a developer's computer whose NODE has a default.
    """
    if site_conf.is_test_run():
        return
    if name := _listed_name():
        yield Warning(
            f'This machine is {name!r} of LITEFS["NODES"], but LITEFS["ENABLED"] is False. So it uses a database of '
            "its own, which the other nodes never see.",
            hint=f'{ENABLE_HINT} On a development computer, LITEFS["NODE"] must not name a node.',
            id="litefs_django.W130",
        )
        return
    for alias, database in site_conf.databases().items():
        if message := describe_replacement(alias, database):
            yield Warning(message, hint=ENABLE_HINT, id="litefs_django.W025")


def _listed_name() -> str:
    """Return this machine's name if NODES lists it beside others, or "". The settings may be invalid."""
    litefs = getattr(settings, "LITEFS", {})
    nodes = litefs.get("NODES")
    name = str(litefs.get("NODE") or socket.gethostname())
    return name if isinstance(nodes, Mapping) and len(nodes) > 1 and name in nodes else ""


def refuse_disabled_node() -> None:
    """Raise LiteFSError if a server on this node would use a database of its own."""
    for message in check_disabled_node():
        if not message.is_silenced():
            raise LiteFSError(f"The server does not start. ({message.id}) {message.msg} {message.hint}")


@check("settings", own_litefs_settings)
def check_unused_settings(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Warn about features that a site's own LiteFS lacks (W020)."""
    for key in ("ALERTS", "BACKUP", "LITEFS_YML", "SHARED_DIRECTORIES"):
        if getattr(configured, key.lower()):
            yield Warning(
                f'LITEFS["{key}"] does not work, because you start LiteFS yourself.',
                hint="Remove it, or see 'Add the app to your own LiteFS' in the documentation.",
                id="litefs_django.W020",
            )


@check("settings", valid_settings)
def check_voters(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Warn about an even number of Raft nodes (W040). Nodes that only read need not vote."""
    count = len(configured.cluster.nodes)
    do_all_vote = not configured.has_fixed_primary and all(node.priority for node in configured.cluster.data_nodes)
    if do_all_vote and count % 2 == 0:
        if current_setup() is Setup.DEPLOYED:
            hint = 'Add a machine to LITEFS_DEPLOY["MACHINES"]. If "WITNESSES" lists it, too, it stores no data.'
        else:
            hint = 'Add a node, or a witness ("WITNESS": True), which votes but stores no data.'
        yield Warning(
            f'LITEFS["NODES"]: Raft needs a majority, so {count} nodes tolerate no more failures ({count // 2 - 1}) '
            f"than {count - 1}.",
            hint=hint,
            id="litefs_django.W040",
        )


@check("settings", cluster_settings)
def check_candidates(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Warn if no node can replace the primary (W042)."""
    names = [node.name for node in configured.cluster.data_nodes if node.priority]
    if len(names) == 1 and configured.cluster.is_listed:
        yield Warning(
            f'LITEFS["NODES"]: all nodes with data except {names[0]!r} have "PRIORITY" 0. So there is no failover.',
            hint=f'Remove "PRIORITY" from another node. To prefer {names[0]!r}, set its "PRIORITY" to 2.',
            id="litefs_django.W042",
        )


@check("directories", valid_settings, linux_only=True)
def check_mount_path(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Report files in MOUNT_PATH while LiteFS is not mounted (E009)."""
    try:
        names = [] if is_litefs_mounted(configured) else names_with_content(configured.mount_path)
    except OSError:
        return
    if names:
        yield Error(
            f'LITEFS["MOUNT_PATH"]: {str(configured.mount_path)!r} contains files, but LiteFS is not mounted there: '
            f"{', '.join(names[:5])}{', ...' if len(names) > 5 else ''}",
            hint="Move them away: the mount would hide them. A database among them was written without LiteFS and "
            "exists only on this machine.",
            id="litefs_django.E009",
        )


@check("directories", valid_settings, linux_only=True)
def check_overlaps(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Report a DATA_PATH or RUN_PATH that overlaps MOUNT_PATH through a symbolic link (E020; without one E006)."""
    for key, path in (("DATA_PATH", configured.data_path), ("RUN_PATH", configured.run_path)):
        if real := overlap(path, configured.mount_path):
            yield Error(
                f'LITEFS["{key}"]: {str(path)!r} resolves to {str(real)!r}, which overlaps LITEFS["MOUNT_PATH"] '
                f"{str(configured.mount_path)!r}.",
                hint="Choose a directory outside the mount, which holds only databases.",
                id="litefs_django.E020",
            )


@check("directories", valid_settings, linux_only=True)
def check_backup_path(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Report a BACKUP in MOUNT_PATH or DATA_PATH (E006)."""
    if configured.backup is None or not configured.backup.startswith("file:"):
        return
    path = Path(unquote(urlsplit(configured.backup).path))
    for key, directory in (("MOUNT_PATH", configured.mount_path), ("DATA_PATH", configured.data_path)):
        real = overlap(path, directory)
        if real and real.is_relative_to(real_mount_path(directory)):
            yield Error(
                f'LITEFS["BACKUP"]: {configured.backup!r} is in LITEFS["{key}"] {str(directory)!r}.',
                hint="Choose a directory on another disk, or object storage.",
                id="litefs_django.E006",
            )


@also_check("settings", cluster_settings)
def engine_warnings() -> Iterator[CheckMessage]:
    """Warn about SQLite databases that LiteFS does not replicate (W001)."""
    return map(engine_warning, other_sqlite_files())


def engine_warning(alias: str) -> CheckMessage:
    engine = settings.DATABASES[alias]["ENGINE"]
    return Warning(
        f'DATABASES["{alias}"]["ENGINE"]: {engine!r} is not replicated, so each node has its own data.',
        hint=f'{engine_hint(alias)} If each node may have its own data, silence "litefs_django.W001".',
        id="litefs_django.W001",
    )


def engine_hint(alias: str) -> str:
    """Return how to replicate a database. ENGINE alone is not enough: LiteFS takes only a file name."""
    setup = current_setup()
    if setup is Setup.BEFORE_DEPLOY:
        return "Change nothing here: litefs_deploy replicates it, or prints the line that does."
    if setup is Setup.OWN_LITEFS and alias in site_conf.unguarded_files():
        return SETUP_HINT
    values = {"ENGINE": site_conf.ENGINE, "NAME": Path(settings.DATABASES[alias].get("NAME") or alias).name}
    place = "litefs_settings.py" if setup is Setup.DEPLOYED else "the settings"
    return f'Add DATABASES["{alias}"] |= {json.dumps(values)} to {place}, and copy its data with litefs_import.'


@check("settings", valid_settings)
def check_mounted_engines(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Report databases on the mount that use another SQLite ENGINE (E017)."""
    for alias, database in other_sqlite_files().items():
        if Path(str(database.get("NAME", ""))).is_relative_to(configured.mount_path):
            yield Error(
                f'DATABASES["{alias}"]["ENGINE"]: {database["ENGINE"]!r} can lose committed transactions of '
                f'{str(database["NAME"])!r}, which is on LITEFS["MOUNT_PATH"].',
                hint=f"Use {site_conf.ENGINE!r}, or a backend that extends it.",
                id="litefs_django.E017",
            )


@check("project", valid_settings)
def check_shared_databases(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Report an SQLite file in a shared directory (E061)."""
    for alias, database in other_sqlite_files().items():
        if is_shared(database["NAME"]):
            yield Error(
                f'DATABASES["{alias}"]["NAME"]: {str(database["NAME"])!r} is in a shared directory. SQLite cannot '
                "write there, because the nodes share only whole files, and no locks.",
                hint=f"{engine_hint(alias)} If each node may have its own data, move it to a local directory.",
                id="litefs_django.E061",
            )


def other_sqlite_files() -> dict[str, dict[str, Any]]:
    """Return the entries of DATABASES that are SQLite files outside of LiteFS."""
    return {
        alias: database
        for alias, database in settings.DATABASES.items()
        if any(name in str(database.get("ENGINE", "")) for name in ("sqlite", "spatialite"))
        if not site_conf.uses_litefs(database) and not site_conf.is_in_memory(database)
    }


@check("settings", site_conf.is_enabled)
def check_options(is_enabled: bool) -> Iterator[CheckMessage]:
    """Report OPTIONS with which a connection would fail (E021)."""
    for alias, database in site_conf.databases().items():
        try:
            validate_options(alias, database.get("OPTIONS", {}), is_on_litefs=not site_conf.is_in_memory(database))
        except ImproperlyConfigured as error:
            yield Error(str(error), id="litefs_django.E021")


@check("settings", site_conf.is_enabled)
def check_init_commands(is_enabled: bool) -> Iterator[CheckMessage]:
    """Warn about PRAGMAs that have no effect on LiteFS (W011)."""
    for alias, database in site_conf.databases().items():
        statements = str(database.get("OPTIONS", {}).get("init_command", "")).split(";")
        ignored = []
        for sql in statements:
            pragma = parse_pragma(sql)
            if pragma and pragma.is_ignored:
                ignored.append(sql.strip())
        if ignored:
            yield Warning(
                f'DATABASES["{alias}"]["OPTIONS"]["init_command"]: on LiteFS, {" and ".join(ignored)} '
                f"{'has' if len(ignored) == 1 else 'have'} no effect.",
                hint="Remove this from init_command. LiteFS needs WAL mode and SQLite's automatic checkpoints.",
                id="litefs_django.W011",
            )
