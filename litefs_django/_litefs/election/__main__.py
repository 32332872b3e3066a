"""`python -m litefs_django._litefs.election CONFIG_FILE [[OPTIONS_FILE] MODE]` runs the lease process of one node.

MODE is SYNCHRONOUS_MODE as text. A supervisor of 3248435 passes no OPTIONS_FILE, and one of 955c9b4 no MODE either.
"""

from __future__ import annotations

import sys
from pathlib import Path

from litefs_django._litefs.config.settings import SynchronousMode
from litefs_django._litefs.election.process import run
from litefs_django._litefs.election.process_config import LeaseProcessConfig, LeaseProcessOptions

MODES: dict[str, SynchronousMode] = {"True": True, "strict": "strict"}

if __name__ == "__main__":
    options = LeaseProcessOptions.read(Path(sys.argv[2])) if len(sys.argv) > 3 else LeaseProcessOptions()
    config = LeaseProcessConfig.read(Path(sys.argv[1]))
    synchronous_mode = MODES.get(sys.argv[-1], False)
    sys.exit(run(config, options, synchronous_mode))
