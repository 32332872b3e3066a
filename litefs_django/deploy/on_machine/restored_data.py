"""Finds out whether the data of a rebuild fits this release (../DESIGN.md, "Going back").

The release that wrote the data may be gone, and so may its SECRET_KEY. So each deploy leaves a hash of the key in the
backup.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Iterator
from importlib import import_module
from typing import TYPE_CHECKING

from django.conf import settings
from django.core.signing import BadSignature, Signer
from django.db import connections
from django.db.migrations.recorder import MigrationRecorder
from django.utils.encoding import force_bytes

from litefs_django.backup.errors import BackupError
from litefs_django.conf import site_conf
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.on_machine.leftovers import Leftovers
from litefs_django.deploy.on_machine.migrations import known_migrations, pending_migrations
from litefs_django.system.threads import run_in_thread
from litefs_django.system.waiting import wait_for

if TYPE_CHECKING:
    from litefs_django.backup.store import BackupStore

_KEY_FILE = "litefs_django.key.json"
_VERSION = 1
_ITERATIONS = 100_000  # of PBKDF2; another number needs another _VERSION
_BEGIN_TIMEOUT = 5.0  # seconds for the backup process to begin the backup
_TIMEOUT = 20.0  # seconds for all requests to the storage


def inspect_restored(generated_key: str) -> dict[str, object]:
    """Compare the data of new machines with this release. They use `generated_key` if the site sets no SECRET_KEY.

    - `later`: the applied migrations of this release's apps that are newer than the release
    - `other_apps`: the apps with migrations and tables that the release lacks
    - `pending`: the migrations that the release will apply
    - `endangered_columns`: those that the release lacks, and that `pending` may drop
    - `has_same_key`: None if nothing shows which SECRET_KEY the site had
    """
    known = set(known_migrations())
    later: set[str] = set()
    other_apps: set[str] = set()
    pending: set[str] = set()
    columns: set[str] = set()
    for alias in site_conf.databases():
        leftovers = Leftovers(connections[alias], known)
        migrations = pending_migrations(alias)
        later.update(leftovers.newer_than_release())
        other_apps.update(_other_apps(alias, known))
        pending.update(map(str, migrations))
        columns.update(leftovers.columns_in_apps_of(migrations))
    return {
        "later": sorted(later),
        "other_apps": sorted(other_apps),
        "pending": sorted(pending),
        "endangered_columns": sorted(columns),
        "has_same_key": _has_same_key(generated_key),
    }


def _other_apps(alias: str, known: set[str]) -> Iterator[str]:
    """Yield the apps that have migrations and tables in the database, but no migration in this release."""
    own = {name.partition(".")[0] for name in known}
    tables = connections[alias].introspection.table_names()
    for app, _ in MigrationRecorder(connections[alias]).applied_migrations():
        if app not in own and any(table.startswith(f"{app}_") for table in tables):
            yield app


def _has_same_key(generated_key: str) -> bool | None:
    """Return True if the lost machines had this SECRET_KEY, or None if nothing shows that."""
    is_recorded = is_recorded_key()
    if is_recorded is not None:
        return is_recorded
    if generated_key == settings.SECRET_KEY:
        # This key was generated for the new machines, so the lost ones had another.
        return False
    return _has_signed_last_session()


def _has_signed_last_session() -> bool | None:
    """Return True if SECRET_KEY has signed the newest session, or None without a session in a database."""
    session = _last_session()
    if session is None:
        return None
    store = import_module(settings.SESSION_ENGINE).SessionStore()
    if not hasattr(store, "get_model_class"):
        # The site no longer keeps its sessions in the database, so the row proves nothing.
        return None
    try:
        Signer(salt=store.key_salt, fallback_keys=[]).unsign(session)
    except BadSignature:
        return False
    return True


def _last_session() -> str | None:
    for alias in site_conf.databases():
        if "django_session" in connections[alias].introspection.table_names():
            with connections[alias].cursor() as cursor:
                cursor.execute("SELECT session_data FROM django_session ORDER BY rowid DESC LIMIT 1")
                if row := cursor.fetchone():
                    return str(row[0])
    return None


def record_key() -> None:
    """Store a salted hash of SECRET_KEY, if the site has a backup. Raise DeployError if that fails or hangs."""
    if not site_conf.read().backup:
        return
    try:
        run_in_thread(_record).result(_TIMEOUT)
    except TimeoutError:
        raise DeployError("The backup's storage does not answer.") from None
    except BackupError as error:
        raise DeployError(str(error)) from error


def _record() -> None:
    # Only the backup process begins a backup: the directory may be the mount point of a missing disk.
    if not wait_for(_has_begun, _BEGIN_TIMEOUT):
        raise DeployError("The backup has not begun, or cannot be read.")
    salt = secrets.token_hex(16)
    _open_store().write_json(_KEY_FILE, {"version": _VERSION, "salt": salt, "hash": _hash(salt)})


def is_recorded_key() -> bool | None:
    """Return True if SECRET_KEY has the stored hash, or None without a usable one."""
    try:
        record = _open_store().read_json(_KEY_FILE)
    except BackupError:
        return None
    if record.get("version") != _VERSION:
        return None
    return bool(record["hash"] == _hash(record["salt"]))


def _hash(salt: str) -> str:
    return hashlib.pbkdf2_hmac("sha256", force_bytes(settings.SECRET_KEY), salt.encode(), _ITERATIONS).hex()


def _has_begun() -> bool:
    from litefs_django.backup.records import read_manifest  # needs the extra "backup"

    try:
        return read_manifest(_open_store()) is not None
    except BackupError:
        # The directory does not exist yet.
        return False


def _open_store() -> BackupStore:
    """Return the backup of the first database."""
    from litefs_django.backup.store import BackupStore, database_url  # needs the extra "backup"

    litefs = site_conf.read()
    assert litefs.backup is not None
    return BackupStore(database_url(litefs.backup, litefs.databases[0].name), mkdir=False)
