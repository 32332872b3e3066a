"""`python -m litefs_django.supervisor CONFIG [--verbose]`: the process that `litefs_run` turns into."""

import logging
import sys
from pathlib import Path

from litefs_django.supervisor import last_failure
from litefs_django.supervisor.processes.output import Output
from litefs_django.supervisor.supervisor import Supervisor
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.supervisor.witness import WitnessSupervisor

if __name__ == "__main__":
    config = SupervisorConfig.read(Path(sys.argv[1]))
    output = Output(config.name, is_verbose="--verbose" in sys.argv[2:])
    logging.basicConfig(level=logging.INFO, handlers=[output.log_handler])
    with last_failure.recording():
        supervisor = Supervisor(config, output) if config.litefs else WitnessSupervisor(config, output)
        sys.exit(supervisor.run())
