"""Connections to the application servers. Real ones run in tests/cluster/."""

import subprocess
import sys

from tests.support.machine import ROOT


def test_import_on_macos() -> None:
    """litefs_status and litefs_alerts import the module. The imitation only lacks Linux's socket option."""
    code = "import socket; del socket.TCP_KEEPIDLE; import litefs_django.cluster.peers.applications"
    ended = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
