"""Imports uploads into the database that earlier releases have stored on a machine's disk.

site_files/uploads.py finds and packs them, and explains the ledger. machine.sh unpacks them on the primary.
"""

from __future__ import annotations

import io
from contextlib import suppress
from pathlib import Path
from typing import Any

from django.core.files.storage import default_storage
from django.core.management import CommandError, call_command

from litefs_django.deploy.on_machine.site_files.moving import digest, stream_digest
from litefs_django.deploy.on_machine.site_files.places import files_in
from litefs_django.deploy.on_machine.site_files.uploads import update_ledger, upload_key


def import_uploads(state: str) -> dict[str, Any]:
    """Import the files, and add them to the ledger. Return their number, the conflicts, and any other errors."""
    errors = io.StringIO()
    count = 0
    conflicts = []
    has_failed = False
    for directory in sorted(Path(state, "imported").resolve().iterdir()):
        # The command fails if any file does. The comparison below shows the result for each file.
        with suppress(CommandError):
            call_command("litefs_files", "import", str(directory), verbosity=0, stderr=errors)
        done = {}
        for name, path in files_in(directory):
            own_digest = digest(path)
            try:
                with default_storage.open(name) as file:
                    is_imported = stream_digest(file) == own_digest
            except FileNotFoundError:
                # Without an entry in the ledger, the next deploy tries this file again.
                has_failed = True
                continue
            done[upload_key(name, own_digest)] = is_imported
            if is_imported:
                count += 1
            else:
                conflicts.append(name)
        update_ledger(Path(state), done)
    return {"count": count, "conflicts": conflicts, "errors": errors.getvalue() if has_failed else ""}
