"""`python -m litefs_django._litefs.election CONFIG_FILE [[OPTIONS_FILE] MODE]` runs the lease process of one node.

MODE is SYNCHRONOUS_MODE as text. Supervisors of earlier versions pass fewer arguments.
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
    sys.exit(run(LeaseProcessConfig.read(Path(sys.argv[1])), options, MODES.get(sys.argv[-1], False)))
