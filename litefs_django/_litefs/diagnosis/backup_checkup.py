"""Check the storage of the backup, for litefs_check: list, write, read and delete a small file."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from secrets import token_hex
from urllib.parse import urlsplit

from litefs_django._litefs.backup.database_backup import read_owner
from litefs_django._litefs.backup.store import SNAPSHOTS, BackupError, BackupStore, StoredFile, database_url
from litefs_django._litefs.config.directories import directory_problem
from litefs_django._litefs.config.settings import DatabaseConfig
from litefs_django._litefs.config.validators import redacted
from litefs_django._litefs.diagnosis.results import Finding
from litefs_django._litefs.diagnosis.storage_errors import explain
from litefs_django._litefs.system.threads import run_in_thread

_TIMEOUT = 10.0  # seconds
_SUBJECT = "backup"
_HINT = "Check the URL, the credentials in the environment, and that a firewall lets this machine connect."


def check_backup(url: str, databases: Sequence[DatabaseConfig], cluster_id: str | None) -> list[Finding]:
    """Return what would prevent a backup to this URL. `cluster_id` is None before the node's first start."""
    name, directory = f'LITEFS["BACKUP"]: {redacted(url)}', None
    if url.startswith("file:"):
        directory = Path(urlsplit(url).path)
        if not directory.is_dir():
            return [_missing_directory(name, directory)]

    def check() -> list[Finding]:
        found = list(_check_access(BackupStore(url), name))
        for database in () if found else databases:
            if directory is None or (directory / database.name).is_dir():  # BackupStore would create it
                found += _check_owner(BackupStore(database_url(url, database.name)), name, cluster_id)
        return found

    try:
        found = run_in_thread(check).result(_TIMEOUT)
    except TimeoutError:
        return [Finding("error", _SUBJECT, f"{name} did not respond within {_TIMEOUT:g} s.", _HINT)]
    except (BackupError, OSError) as error:
        return [Finding("error", _SUBJECT, f"{name}: {explain(str(error))[0]}.", _HINT)]
    return found or [Finding("ok", _SUBJECT, f"{redacted(url)} can be read and written")]


def _missing_directory(name: str, directory: Path) -> Finding:
    if problem := directory_problem(directory):
        return Finding("error", _SUBJECT, f"{name} {problem}.", "Create it, or mount the disk that contains it.")
    message = f"{name} does not exist, so litefs_run will create it."
    return Finding("warning", _SUBJECT, message, "If it should be on another disk, mount that disk.")


def _check_access(store: BackupStore, name: str) -> Iterator[Finding]:
    file = f"litefs_check-{token_hex(4)}"
    steps: dict[str, Callable[[], object]] = {
        "list": lambda: store.files(SNAPSHOTS),
        "write": lambda: store.replace_mark(file, b"", None),
        "read": lambda: store.mark(file),
        "delete": lambda: store.delete([StoredFile(0, 0, 0, 0, file)]),
    }
    for verb, step in steps.items():
        try:
            step()
        except BackupError as error:
            reason, hint = explain(str(error.__cause__ or error))
            yield Finding("error", _SUBJECT, f"{name}: cannot {verb} files: {reason}.", hint or _HINT)
            if verb in ("list", "write"):
                return


def _check_owner(store: BackupStore, name: str, cluster_id: str | None) -> Iterator[Finding]:
    """Report a backup that another cluster writes."""
    owner = read_owner(store)
    if owner is not None and owner.cluster not in (None, cluster_id):
        yield Finding(
            "error" if cluster_id else "warning",
            _SUBJECT,
            f"{name} contains the backup of cluster {owner.cluster} ({owner.node}), and this node belongs to "
            f"{cluster_id or 'no cluster yet'}.",
            "Use another URL. To continue with the data in this backup, restore it (litefs_restore) and import it.",
        )
