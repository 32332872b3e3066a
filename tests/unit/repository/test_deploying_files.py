"""The containers of the example project and of the documentation."""

import json
import os
import re
import subprocess
import sys

import yaml

from tests.support.machine import ROOT, SECRET

EXAMPLE = ROOT / "example_project"


def test_compose_file() -> None:
    """Each container has valid settings and a volume for DATA_PATH."""
    services = yaml.safe_load((EXAMPLE / "deploy/compose.yaml").read_text())["services"]
    for name, service in services.items():
        assert service["volumes"] == [f"{name}:/var/lib/litefs"]
        assert service["environment"]["NODE"] == name
    assert json.loads(services["web1"]["environment"]["LITEFS_NODES"]).keys() == services.keys()

    own = {
        "DJANGO_SETTINGS_MODULE": "board_site.settings",
        "SECRET_KEY": SECRET,
        "LITEFS_SECRET": SECRET[::-1],
        "DEBUG": "",
    }
    environment = os.environ | services["web1"]["environment"] | own
    command = [sys.executable, str(EXAMPLE / "manage.py"), "check", "--tag=litefs", "--fail-level=WARNING"]
    subprocess.run(command, env=environment, check=True)


def test_recipes_build_the_required_pysyncobj() -> None:
    """pip would replace another version, and build the right one without the limit."""
    (pin,) = set(re.findall(r"pysyncobj==\S+", (ROOT / "setup.cfg").read_text()))
    for path in (EXAMPLE / "deploy/Dockerfile", "docs/howto/containers/Dockerfile", "docs/reference/dependencies.md"):
        assert re.findall(r"PIP_BUILD_CONSTRAINT=.* (\S+)", (ROOT / path).read_text()) == [pin]
