"""Shortens the times of alerts in a supervisor. Python imports this if it is on PYTHONPATH.

Nodes do not start faster in a test. So REPORT_TIMEOUT and COOL_DOWN are short only while the file LITEFS_TEST_HURRY
exists. With LITEFS_TEST_SKIPPED, all times are the real ones, except that REPORT_TIMEOUT is so many seconds shorter.
"""

import os
import sys

is_supervisor = "litefs_django.supervisor" in sys.orig_argv

if is_supervisor and "LITEFS_TEST_SKIPPED" in os.environ:
    from litefs_django.alerts import times

    times.REPORT_TIMEOUT -= float(os.environ["LITEFS_TEST_SKIPPED"])
elif is_supervisor:
    from litefs_django.alerts import times
    from litefs_django.health import backup

    times.INTERVAL = times.IDLE_INTERVAL = times.HEARTBEAT = backup._INTERRUPTION_TIMEOUT = 2.0
    times.RESTART = times.LONGEST_DELAY = 6.0
    short = {"REPORT_TIMEOUT": 16.0, "COOL_DOWN": 6.0}
    real = {name: vars(times).pop(name) for name in short}

    def read_time(name: str) -> float:
        if name not in short:
            raise AttributeError(name)
        return float((short if os.path.exists(os.environ["LITEFS_TEST_HURRY"]) else real)[name])

    vars(times)["__getattr__"] = read_time
