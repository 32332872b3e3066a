"""A replica skips writes only while Django loads the site. With a cluster: tests/cluster/run/test_loading.py."""

from __future__ import annotations

import subprocess
import sys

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


def test_a_child_of_ready_does_not_load_the_site() -> None:
    """It may be a worker, whose updates would seem saved for as long as it lives."""
    assert subprocess.check_output([sys.executable, "-c", FORKS_IN_READY], text=True).split() == ["False", "True"]
