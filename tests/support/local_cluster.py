"""Runs litefs_local in a project, as its owner does."""

import os
import re
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.machine import mount_points
from tests.unit.deploy.checkout import Checkout


class Local:
    def __init__(self, checkout: Checkout, binary: Path) -> None:
        self.checkout = checkout
        self.temporary = checkout.path.with_name("tmp")
        self.temporary.mkdir()
        (checkout.machine / "litefs").symlink_to(binary)
        self.variables: dict[str, str] = {}
        self.urls: dict[str, str] = {}
        self.primary = self.output = self.log = ""

    def run(self, *arguments: str) -> str:
        return self.start(*arguments).communicate()[0]

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        environment = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
        environment |= {"PATH": f"{self.checkout.machine}:{os.environ['PATH']}", "TMPDIR": str(self.temporary)}
        command = [sys.executable, "manage.py", "litefs_local", *arguments]
        return subprocess.Popen(
            command,
            cwd=self.checkout.path,
            env=environment | self.variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    @contextmanager
    def serving(self) -> Iterator[subprocess.Popen[str]]:
        with self.start() as launcher:
            try:
                assert launcher.stdout is not None
                output = ""
                while "Their log follows" not in output:
                    output += (line := launcher.stdout.readline())
                    assert line, output
                self.urls = dict(re.findall(r"(web\d)  (http\S+)/", output))
                self.primary, self.output = re.findall(r"kill (\w+)", output)[0], output
                yield launcher
            finally:
                launcher.send_signal(signal.SIGINT)
                self.log = launcher.communicate()[0]
                print(self.log)

    def get(self, node: str, path: str = "/", data: bytes | None = None) -> str:
        with urllib.request.urlopen(f"{self.urls[node]}{path}", data, timeout=60) as response:
            return str(response.read().decode())

    def mounts(self) -> list[str]:
        return [path for path in mount_points() if Path(path).is_relative_to(self.temporary)]

    def files(self) -> dict[Path, bytes]:
        paths = (path for path in self.checkout.path.rglob("*") if path.is_file() and path.suffix != ".pyc")
        return {path: path.read_bytes() for path in paths}
