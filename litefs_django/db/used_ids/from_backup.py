"""Takes the used ids and upload names from the backup, if no node has the database. Needs the extra "backup"."""

from pathlib import Path

from litefs_django.backup.errors import DamagedBackup, NotInBackup
from litefs_django.backup.litestream_format import SECOND
from litefs_django.backup.restore import Report, restore
from litefs_django.backup.store import BackupStore
from litefs_django.db.used_ids.carrying import carry_over
from litefs_django.system.atomic_file import AtomicFile


def carry_over_newest(store: BackupStore, copy: Path, scratch: Path, report: Report = lambda done, total: None) -> str:
    """Change the temporary file `copy`. Return a sentence about what the backup cannot tell, or "".

    The download is a temporary file beside `scratch`. Raise BackupError if the storage does not answer.
    """
    with AtomicFile(scratch) as newest:
        try:
            doubt = _restore_last_content(store, newest.path, report)
        except (DamagedBackup, OSError) as error:  # the owner may have chosen an earlier moment for this reason
            return f"The newest state cannot be read ({error})."
        damage = carry_over(newest.path, copy)
    return f"The newest state is damaged ({damage})." if damage else doubt


def _restore_last_content(store: BackupStore, target: Path, report: Report) -> str:
    """Restore the last state that has tables, if there is one. Return why later writes may be missing, or ""."""
    moment: float | None = None
    doubt = ""
    while True:
        try:
            end = restore(store, target, moment, report=report).end
        except NotInBackup as error:
            earlier = error.before
            doubt = doubt or str(error)
        else:
            if end.size > 1:  # more than the schema's page
                return doubt
            earlier = end.time // SECOND - 1
            doubt = doubt or "The database was deleted, and the backup may lack its last writes."
        if earlier is None or (moment is not None and earlier >= moment):
            return f"{doubt} No state with tables was found."
        moment = earlier
