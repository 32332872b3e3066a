"""`python -m litefs_django._litefs.election CONFIG_FILE OPTIONS_FILE MODE` runs the lease process of one node.

MODE is SYNCHRONOUS_MODE as text. The files are in RUN_PATH.
"""

from __future__ import annotations

import sys
from pathlib import Path

from litefs_django._litefs.config.settings import SynchronousMode
from litefs_django._litefs.election.process import run
from litefs_django._litefs.election.process_config import LeaseProcessConfig, LeaseProcessOptions
from litefs_django._litefs.too_old import OLD_SUPERVISOR, is_supervisor_too_old

MODES: dict[str, SynchronousMode] = {"True": True, "strict": "strict"}

if __name__ == "__main__":
    config_file = Path(sys.argv[1])
    if is_supervisor_too_old(config_file.parent):
        sys.exit(OLD_SUPERVISOR)
    config = LeaseProcessConfig.read(config_file)
    options = LeaseProcessOptions.read(Path(sys.argv[2]))
    synchronous_mode = MODES.get(sys.argv[3], False)
    sys.exit(run(config, options, synchronous_mode))
