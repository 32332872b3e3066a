"""A replica skips writes only while Django loads the site. With a cluster: tests/cluster/run/test_loading.py."""

import subprocess
import sys

import pytest

FORKS_IN_READY = """
import os
from django.apps import AppConfig
from django.apps.registry import Apps
from litefs_django.db import loading

class Config(AppConfig):
    path = "/"

    def ready(self):
        if os.fork():
            os.wait()
        print(loading.is_loading())

Apps([Config("os", os)])
"""
CATCHES_ERRORS = """
import sys
from types import SimpleNamespace
from litefs_django.db import loading

try:
    loading._run_and_exit(SimpleNamespace(run_from_argv=lambda argv: exec(argv[1])), sys.argv)
except Exception:
    print("The site goes on loading.", file=sys.stderr)
"""


def test_a_child_of_ready_does_not_load_the_site() -> None:
    """It may be a worker, whose updates would seem saved for as long as it lives."""
    assert subprocess.check_output([sys.executable, "-c", FORKS_IN_READY], text=True).split() == ["False", "True"]


@pytest.mark.parametrize(
    ("command", "code", "error"),
    [
        ("pass", 0, ""),
        ("sys.stdout = open('/dev/full', 'w'); print('lost')", 1, ""),
        ("sys.stdout = open('/dev/full', 'w'); print('lost'); sys.exit(3)", 3, ""),
        ("sys.exit('No backup.')", 1, "No backup.\n"),
    ],
)
def test_a_command_without_the_site_ends_the_process(command: str, code: int, error: str) -> None:
    """Otherwise, manage.py would run it a second time."""
    process = subprocess.run(
        [sys.executable, "-c", CATCHES_ERRORS, command], capture_output=True, text=True, check=False
    )
    assert (process.returncode, process.stderr) == (code, error)
