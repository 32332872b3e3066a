"""The Caddy of the tests: the version that a deploy requires, built from its Go module.

Neither Debian nor conda-forge has it. The first build takes minutes, so `python -m tests.support.caddy` can do it
before the tests, whose time is limited.
"""

import platform
import re
import subprocess
from pathlib import Path

from litefs_django.deploy.machines.machine import SCRIPT
from litefs_django.litefs.install.build import ARCHITECTURES, find_go, go_environment
from tests.support.machine import built_once

CADDY_VERSION: str = re.findall(r"^CADDY_VERSION=(\S+)", SCRIPT, re.MULTILINE)[0]
_MODULE = "github.com/caddyserver/caddy/v2"


def caddy_program() -> Path:
    return built_once(f"caddy-v{CADDY_VERSION}", _build) / "caddy"


def _build(directory: Path) -> None:
    environment = go_environment(ARCHITECTURES[platform.machine()]) | {"GOBIN": str(directory)}
    flags = f"-ldflags=-s -w -X {_MODULE}.CustomVersion=v{CADDY_VERSION}"  # or `caddy version` would print "unknown"
    command = [find_go(environment), "install", flags, f"{_MODULE}/cmd/caddy@v{CADDY_VERSION}"]
    subprocess.run(command, env=environment, check=True)


if __name__ == "__main__":
    caddy_program()
