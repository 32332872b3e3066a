"""A fork behaves like a new Python process."""

import os
import subprocess
import sys

import pytest

from tests.support.fork_server import FORKED

INNER = "import atexit, sys; atexit.register(print, 'yaml' in sys.modules); {}"
OUTER = "import os, subprocess, sys; sys.exit(subprocess.call([sys.executable, '-c', sys.argv[1]], env=os.environ))"


@pytest.mark.parametrize(("end", "code"), [("pass", 0), ("sys.exit(3)", 3), ("sys.exit('text')", 1), ("1 / 0", 1)])
def test_exit_code_and_output_of_a_forks_fork(end: str, code: int) -> None:
    command = [sys.executable, "-c", OUTER, INNER.format(end)]
    ended = subprocess.run(command, env=os.environ | FORKED, capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stdout) == (code, "True\n"), ended.stderr
