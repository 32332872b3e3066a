"""The checks of litefs_run. It refuses a node that would look healthy, but lose or ignore data.

Most refusals apply to nodes that are set up by hand. A deploy has its own checks, and gives all machines the same
settings.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from django.conf import settings
from django.core.checks import ERROR, CheckMessage, Error, run_checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError
from django.utils.crypto import salted_hmac

from litefs_django.checks.base import TAG
from litefs_django.checks.caches_sessions_uploads import (
    check_uploads,
    has_local_session_files,
    has_sessions_in_local_file_cache,
    session_warnings,
)
from litefs_django.checks.configuration import engine_warning, other_sqlite_files
from litefs_django.checks.forwarding import check_encryption, check_missing_middleware
from litefs_django.checks.machine import check_apparmor, check_volume
from litefs_django.checks.other_packages import maintenance_warnings
from litefs_django.checks.setups import Setup, current_setup
from litefs_django.cluster.peers.peers import ask_all_nodes, peers_from_settings
from litefs_django.conf import site_conf
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.ipc import supervised
from litefs_django.litefs.transaction_files import ltx_files

_EMPTY_SIZE = 4096  # bytes of a SQLite file without tables
_TIMEOUT = 2.0  # seconds for the other nodes to answer
_CHECK_BACKUP = 'If the backup should have this database, check LITEFS["BACKUP"] and its storage. Otherwise: '


def check_role(configured: LiteFSSettings, command: list[str], *, is_witness: bool) -> None:
    """Raise CommandError if the options contradict this node's place in the settings."""
    if configured.cluster.primary_url is not None:
        raise CommandError(
            'LITEFS["PRIMARY_URL"] is only for a LiteFS that you start yourself. Replace it with LITEFS["NODES"]. '
            "Otherwise, each machine would become a separate primary."
        )
    this = configured.cluster.this_node
    where = f'LITEFS["NODES"]["{this.name}"]'
    if is_witness != this.is_witness:
        raise CommandError(
            f'{where}: this node is a witness ("WITNESS": True). Start it with: litefs_run --witness'
            if this.is_witness
            else f'{where}: this node is not a witness. Start it without --witness, or set "WITNESS": True.'
        )
    if is_witness and command:
        raise CommandError("--witness runs no command.")


def run_system_checks(configured: LiteFSSettings, warn: Callable[[str], None], *, restores: bool) -> None:
    """Run this app's system checks, and raise CommandError for an error. Those of other apps may need a database."""
    with supervised.pretending():  # so that no check takes this node for one on a site's own LiteFS
        found = [*run_checks(tags=[TAG]), *check_volume(), *check_uploads(), *check_apparmor(), *check_encryption()]
        refused = list(refusals(configured, restores=restores))
    # `prepare` reports E009, together with all else that this machine lacks.
    found = [message for message in found if message.id != "litefs_django.E009"]
    texts = [message.msg for message in refused]
    found = [message for message in found if message.msg not in texts] + refused
    found = [message for message in found if not message.is_silenced()]
    for message in found:
        if not message.is_serious():
            warn(f"WARNING: {message.msg} {message.hint}")
    # Django prints "?" for a message that has no object.
    errors = [str(message).removeprefix("?: ") for message in found if message.is_serious()]
    if errors:
        raise CommandError("\n".join(["The system checks have failed:", *errors]))


def refusals(configured: LiteFSSettings, *, restores: bool) -> Iterator[CheckMessage]:
    """Yield the errors. Most are warnings elsewhere, where they must not stop the commands of a running site."""
    for message in _certain_losses(configured):
        message.level = ERROR
        yield message
    if current_setup() is not Setup.DEPLOYED and not configured.cluster.this_node.is_witness:
        yield from _ignored_files(configured, restores=restores)


def _certain_losses(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    is_cluster = len(configured.cluster.data_nodes) > 1
    is_by_hand = is_cluster and current_setup() is Setup.BY_HAND
    for alias, database in other_sqlite_files().items():
        is_main = not configured.databases or (is_cluster and alias == "default")
        if is_main or (is_by_hand and not _is_read_only(str(database["NAME"]))):
            yield engine_warning(alias)
    if not is_by_hand:
        return
    # A site may have no views, or send all its visitors to a fixed primary.
    if getattr(settings, "ROOT_URLCONF", None) and not configured.has_fixed_primary:
        yield from check_missing_middleware()
    # These sessions would survive the restart of one machine, but not a failover.
    if has_local_session_files() or has_sessions_in_local_file_cache():
        yield from session_warnings()
    yield from maintenance_warnings()


def _is_read_only(name: str) -> bool:
    """Return True if NAME is a URI with which SQLite cannot write."""
    options = parse_qs(urlsplit(name).query) if name.startswith("file:") else {}
    return options.get("mode") == ["ro"] or options.get("immutable") == ["1"]


def _ignored_files(configured: LiteFSSettings, *, restores: bool) -> Iterator[CheckMessage]:
    """Report each plain SQLite file in whose place a new cluster would start with an empty database (E070).

    The nodes of a new cluster wait for each other, so it is enough that one of them has the file.
    """
    for database in configured.databases:
        path = site_conf.plain_file_path(site_conf.databases()[database.alias]["NAME"]).absolute()
        # The mount may hang, so look at DATA_PATH first.
        if _is_on_this_node(configured, database.name) or not _has_tables(path):
            continue
        if _is_on_other_node(configured, database.name) or (restores and _is_in_backup(configured, database.name)):
            continue
        yield Error(
            f'DATABASES["{database.alias}"]: {str(path)!r} has data, but LiteFS does not use this file. The site would '
            "start with an empty database.",
            hint=f"{_CHECK_BACKUP if restores else ''}Move the file to another directory, together with any -wal "
            f'file, and start the nodes. To keep its data, then run "manage.py litefs_import {database.alias} FILE" on '
            "the primary, before visitors come.",
            id="litefs_django.E070",
        )


def _has_tables(path: Path) -> bool:
    """Judge by the size, because SQLite would create files beside the database."""
    try:
        size = path.stat().st_size
    except OSError:
        return False
    with suppress(OSError):  # only an open or crashed database has a WAL
        size += Path(f"{path.resolve()}-wal").stat().st_size
    return size > _EMPTY_SIZE


def _is_on_this_node(configured: LiteFSSettings, name: str) -> bool:
    try:
        return bool(ltx_files(configured.data_path, name).last)
    except OSError:  # litefs_run reports a DATA_PATH that it cannot use
        return True


def _is_on_other_node(configured: LiteFSSettings, name: str) -> bool:
    others = [node.name for node in configured.cluster.others]
    reports = ask_all_nodes(peers_from_settings(configured), others, _TIMEOUT)
    return any(name in report.positions and report.positions[name].txid for report in reports)


def _is_in_backup(configured: LiteFSSettings, name: str) -> bool:
    if configured.backup is None:
        return False
    # This needs packages that only sites with a backup have.
    from litefs_django.backup.catalog import Catalog
    from litefs_django.backup.errors import BackupError
    from litefs_django.backup.opening import open_store

    try:
        return bool(Catalog(open_store(configured.backup, name)).all_snapshots)
    except BackupError:  # as before a first start, or a fault that would also stop the restore
        return False


def secret_key_hashes() -> list[str]:
    """Return hashes of SECRET_KEY and its fallbacks, which reveal no more than a signed cookie does.

    Return none for a deployed site. Its deploy may replace a leaked key without a fallback, one node after the other.
    """
    if current_setup() is Setup.DEPLOYED:
        return []
    try:
        keys = [settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS]
    except ImproperlyConfigured:  # the site has no key, so it signs nothing
        return []
    return [salted_hmac("litefs_django.SECRET_KEY", "", key, algorithm="sha256").hexdigest() for key in keys]
