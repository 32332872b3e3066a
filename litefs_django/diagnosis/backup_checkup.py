"""Check the storage of the backup, for litefs_check: each kind of request that the backup sends, with small files."""

import math
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from litefs_django.backup.bucket import WRITE_INTERVAL, Bucket, endpoint_variable
from litefs_django.backup.errors import BackupError
from litefs_django.backup.records import read_manifest
from litefs_django.backup.status_file import UPLOAD_CUT_OFF, UPLOAD_FIX, is_recent_upload
from litefs_django.backup.storage import Storage
from litefs_django.backup.store import BackupStore, database_url
from litefs_django.conf.directories import directory_problem
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.conf.validators import redacted
from litefs_django.health.deploy_commands import DEPLOY, with_command
from litefs_django.health.status.results import Finding
from litefs_django.health.storage_errors import DELETION_HINT, ENVIRONMENT_FIXES, Explanation, explain
from litefs_django.system.threads import run_in_thread

_TIMEOUT = 10.0  # seconds for one step
_SUBJECT = "backup"
_HINT = "Check the URL, the credentials in the environment, and that a firewall lets this machine connect."
_SMALL = "files/small"
_LARGE = "files/large"
_CONTENT = b"A test of litefs_check. It can be deleted."


def check_backup(settings: LiteFSSettings, cluster_id: str | None) -> list[Finding]:
    """Return what would prevent the backup. `cluster_id` is None before the node's first start."""
    url = settings.backup
    assert url is not None
    name = f'LITEFS["BACKUP"]: {redacted(url)}'
    directory = Path(urlsplit(url).path) if url.startswith("file:") else None
    # The test files go beside the backups, as if they belonged to a further database.
    test_url = database_url(url, f"litefs_check-{settings.cluster.this_name}")
    found = []
    if variable := endpoint_variable(url):
        message = f"{name} has no endpoint, so the backup goes to {variable}={redacted(os.environ[variable])}."
        hint = "Name the server in the URL, like ?endpoint=https://s3.eu-central-1.amazonaws.com."
        found.append(Finding("warning", _SUBJECT, message, hint))
    try:
        if directory is not None and not run_in_thread(partial(os.path.isdir, directory)).result(_TIMEOUT):
            return [run_in_thread(partial(_missing_directory, name, directory)).result(_TIMEOUT)]
        storage = run_in_thread(lambda: BackupStore(test_url).storage).result(_TIMEOUT)
        found += _check_access(storage, name, deletes=settings.backup_keep != math.inf)
        if not any(finding.level == "error" for finding in found):
            for database in settings.databases:
                own_url = database_url(url, database.name)
                # A local directory may have no backup of this database yet.
                if directory is None or run_in_thread(Path(urlsplit(own_url).path).is_dir).result(_TIMEOUT):
                    found += _check_owner(own_url, name, cluster_id)
    except TimeoutError:
        return [*found, Finding("error", _SUBJECT, f"{name} did not respond within {_TIMEOUT:g} s.", _HINT)]
    except (BackupError, OSError) as error:
        found.append(Finding("error", _SUBJECT, f"{name}: {explain(str(error)).reason}.", _HINT))
    if directory is not None:
        with suppress(TimeoutError):  # only test files remain
            run_in_thread(partial(shutil.rmtree, urlsplit(test_url).path, ignore_errors=True)).result(_TIMEOUT)
    return found or [Finding("ok", _SUBJECT, f"{redacted(url)} can be read and written")]


def _missing_directory(name: str, directory: Path) -> Finding:
    if problem := directory_problem(directory):
        return Finding("error", _SUBJECT, f"{name} {problem}.", "Create it, or mount the disk that contains it.")
    message = f"{name} does not exist, so litefs_run will create it."
    return Finding("warning", _SUBJECT, message, "If it should be on another disk, mount that disk.")


def _check_access(storage: Storage, name: str, *, deletes: bool) -> Iterator[Finding]:
    """Try each kind of request, and report the first one that fails. Raise TimeoutError."""

    def write(content: bytes) -> None:
        storage.write(_SMALL, [content], len(content), time.time())

    def overwrite() -> None:
        if isinstance(storage, Bucket):
            time.sleep(WRITE_INTERVAL)
        write(_CONTENT)

    steps: dict[str, Callable[[], object]] = {
        "list files": lambda: storage.files("files"),
        # Another content than in the next step, so that reading shows whether the file was replaced.
        "write files": lambda: write(_CONTENT[:10]),
        "replace files": overwrite,
        "read files": lambda: _read(storage),
    }
    if isinstance(storage, Bucket):
        steps["complete or abort a multipart upload"] = lambda: storage.try_parts(_LARGE, _CONTENT)
    for what, step in steps.items():
        if failure := _try(step):
            reason, fix = failure
            hint = with_command(fix, DEPLOY) if fix in ENVIRONMENT_FIXES else fix
            yield Finding("error", _SUBJECT, f"{name}: cannot {what}: {reason}.", hint or _HINT)
            return
    failure = _try(lambda: storage.delete([_SMALL, _LARGE]))
    if failure and deletes:
        yield Finding("warning", _SUBJECT, f"{name}: cannot delete files: {failure.reason}.", DELETION_HINT)


def _read(storage: Storage) -> None:
    if (storage.read(_SMALL), storage.read(_SMALL, 2, 6)) != (_CONTENT, _CONTENT[2:6]):
        raise BackupError("the storage returns other content than was written")
    if (_SMALL, len(_CONTENT)) not in [(file.path, file.size) for file in storage.files("files")]:
        raise BackupError("a new file is missing in the listing")


def _try(step: Callable[[], object]) -> Explanation | None:
    """Return the reason and the fix if the step fails."""
    try:
        run_in_thread(step).result(_TIMEOUT)
    except BackupError as error:
        return explain(str(error.__cause__ or error))
    return None


def _check_owner(url: str, name: str, cluster_id: str | None) -> Iterator[Finding]:
    """Report a backup that another cluster writes, and uploads that were cut off. Raise TimeoutError."""
    owner = run_in_thread(lambda: read_manifest(BackupStore(url, mkdir=False))).result(_TIMEOUT)
    if owner is not None and owner.cluster not in (None, cluster_id):
        yield Finding(
            "error" if cluster_id else "warning",
            _SUBJECT,
            f"{name} contains the backup of cluster {owner.cluster} ({owner.node}), and this node belongs to "
            f"{cluster_id or 'no cluster yet'}.",
            "Use another URL. To continue with the data in this backup, start empty nodes with litefs_run --restore.",
        )
    if owner is not None and is_recent_upload(owner.unfinished_at):
        yield Finding("warning", _SUBJECT, f"{name}: {UPLOAD_CUT_OFF}.", f"{UPLOAD_FIX}.")
