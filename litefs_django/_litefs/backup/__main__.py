"""`python -m litefs_django._litefs.backup CONFIG_FILE` runs the backup process of one node. The file is in RUN_PATH."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from litefs_django._litefs.backup.process import run
from litefs_django._litefs.backup.process_config import BackupConfig
from litefs_django._litefs.too_old import OLD_SUPERVISOR, is_supervisor_too_old

if __name__ == "__main__":
    config_file = Path(sys.argv[1])
    if is_supervisor_too_old(config_file.parent):
        sys.exit(OLD_SUPERVISOR)
    # sys.exit() would wait for the copy of a large database, which is no longer needed.
    os._exit(run(BackupConfig.read(config_file)))
