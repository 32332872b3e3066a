"""Stores a salted hash of SECRET_KEY in the backup, for a later rebuild (../DESIGN.md, "Going back")."""

from __future__ import annotations

import hashlib
import secrets
from typing import TYPE_CHECKING

from django.conf import settings
from django.utils.encoding import force_bytes

from litefs_django import conf
from litefs_django._litefs.backup.errors import BackupError
from litefs_django._litefs.system.threads import run_in_thread
from litefs_django._litefs.system.waiting import wait_for
from litefs_django.deploy.errors import DeployError

if TYPE_CHECKING:
    from litefs_django._litefs.backup.store import BackupStore

_FILE = "litefs_django.key.json"
_VERSION = 1
_ITERATIONS = 100_000  # of PBKDF2; another number needs another _VERSION
_BEGIN_TIMEOUT = 5.0  # seconds for the backup process to begin the backup
_TIMEOUT = 20.0  # seconds for all requests to the storage


def record_key() -> None:
    """Store the hash if the site has a backup. Raise DeployError if the storage fails or hangs."""
    if not conf.read().backup:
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
    _open_store().write_json(_FILE, {"version": _VERSION, "salt": salt, "hash": _hash(salt)})


def is_recorded_key() -> bool | None:
    """Return True if SECRET_KEY has the stored hash, or None without a usable one.

    Machine format 8 and older store none.
    """
    try:
        record = _open_store().read_json(_FILE)
    except BackupError:
        return None
    if record.get("version") != _VERSION:
        return None
    return bool(record["hash"] == _hash(record["salt"]))


def _hash(salt: str) -> str:
    return hashlib.pbkdf2_hmac("sha256", force_bytes(settings.SECRET_KEY), salt.encode(), _ITERATIONS).hex()


def _has_begun() -> bool:
    from litefs_django._litefs.backup.records import read_mark  # needs the extra "backup"

    try:
        return read_mark(_open_store()) is not None
    except BackupError:
        # The directory does not exist yet.
        return False


def _open_store() -> BackupStore:
    """Return the backup of the first database."""
    from litefs_django._litefs.backup.store import BackupStore, database_url  # needs the extra "backup"

    litefs = conf.read()
    assert litefs.backup is not None
    return BackupStore(database_url(litefs.backup, litefs.databases[0].name), mkdir=False)
