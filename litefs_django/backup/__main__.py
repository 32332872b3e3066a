"""`python -m litefs_django.backup CONFIG_FILE` runs the backup process of one node."""

import os
import sys
from pathlib import Path

from litefs_django.backup.process import run
from litefs_django.backup.process_config import BackupConfig

if __name__ == "__main__":
    # sys.exit() would wait for the copy of a large database, which is no longer needed.
    os._exit(run(BackupConfig.read(Path(sys.argv[1]))))
