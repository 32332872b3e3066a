"""The systemd unit of the documentation."""

import shutil
import subprocess
import sys
from pathlib import Path

from litefs_django.deploy.rollout.installing import FIREWALL
from tests.support.machine import ROOT
from tests.support.requirements import require_program


def test_systemd_unit(tmp_path: Path) -> None:
    require_program("systemd-analyze")
    unit = tmp_path / "mysite.service"
    text = (ROOT / "docs/howto/systemd/mysite.service").read_text()
    unit.write_text(text.replace("/srv/mysite/.venv/bin/python", sys.executable))
    shutil.copy(FIREWALL, tmp_path)
    result = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True)
    assert (result.returncode, result.stderr) == (0, "")
