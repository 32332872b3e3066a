"""The shell command of templates/scheduled.service, without systemd."""

import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from litefs_django import deploy

# The first start gives way to a deploy, which needs the lock. The second one begins the job.
RUN = """#!/bin/sh
if [ ! -e skipped ]; then
    touch skipped hold
    (flock WORKERS_LOCK echo deployed; rm hold) 3>&- &
    exit 75
fi
rm skipped
echo "$4|$5"
exit {code}
"""


@pytest.mark.parametrize("code", [0, 75])
def test_only_a_run_that_has_not_begun_starts_again(tmp_path: Path, code: int) -> None:
    template = (Path(deploy.__file__).parent / "templates/scheduled.service").read_text()
    line = re.findall("^ExecStart=(.+)", template, re.MULTILINE)[0]
    line = re.sub(r"{{ layout\.(\w+) }}", r"./\1", line).replace("{{ command }}", 'bill "a b"')
    run = tmp_path / "CURRENT/run"
    run.parent.mkdir()
    run.write_text(RUN.format(code=code))
    run.chmod(0o755)
    command = shlex.split(line.replace("$$", "$").replace("sleep 1", "sleep 0.01"))
    environment = os.environ | {"LITEFS_HOLD_FILE": "hold", "LITEFS_SKIPPED_FILE": "skipped"}
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=30)
    assert (result.returncode, result.stdout) == (code, "deployed\nbill|a b\n")
