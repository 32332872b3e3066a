"""`python -m litefs_django.cluster.election CONFIG_FILE` runs the lease process of one node."""

import sys
from pathlib import Path

from litefs_django.cluster.election.process import run
from litefs_django.cluster.election.process_config import LeaseProcessConfig

if __name__ == "__main__":
    sys.exit(run(LeaseProcessConfig.read(Path(sys.argv[1]))))
