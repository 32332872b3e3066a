"""A node on a site's own LiteFS. It starts in a tenth of a second, and nothing restarts a LiteFS that was killed."""

import os
import signal
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from litefs_django.conf.generate import render
from litefs_django.litefs.api import LiteFSClient, NodeInfo
from litefs_django.system.errors import LiteFSApiError
from tests.support.machine import SESSION_VARIABLE, litefs
from tests.support.node import Node


class BareNode(Node):
    """Its first process is LiteFS. After `kill`, the dead mount stays until the next start, as after any crash."""

    yml: dict[str, Any]  # the sections of litefs.yml other than its paths and its port

    @property
    def http_port(self) -> int:
        return int(self.litefs["HTTP_PORT"])

    @property
    def litefs_url(self) -> str:
        return f"http://127.0.0.1:{self.http_port}"

    @property
    def is_witness(self) -> bool:
        return False

    def start(self, *arguments: str, **options: Any) -> None:
        """Start LiteFS, and wait until it serves the mount. A replica may not be in sync yet."""
        assert not self.is_running, f"{self.name} runs already"
        self.unmount()
        for directory in (self.mount, self.data, self.run_path):
            directory.mkdir(parents=True, exist_ok=True)
        config = self.directory / "litefs.yml"
        self.write_config(config)
        # LiteFS would read CONSUL_*, FLY_* and LITEFS_*.
        variables = {"PATH": os.environ["PATH"], SESSION_VARIABLE: os.environ.get(SESSION_VARIABLE, "")}
        self.process = self._spawn([str(litefs()), "mount", "-config", str(config)], env=variables)
        self.wait_for(lambda: self.is_up() or not self.is_running, "LiteFS serves its mount")
        assert self.is_running, f"LiteFS of {self.name} has ended.\n{self.output()}"
        if self.server and self._own_server is None:
            self.start_server()

    def write_config(self, path: Path) -> None:
        fuse = {"dir": str(self.mount), "allow-other": self.litefs.get("ALLOW_OTHER", False)}
        config = {"fuse": fuse, "data": {"dir": str(self.data)}, "http": {"addr": f"127.0.0.1:{self.http_port}"}}
        for name, section in self.yml.items():
            config[name] = config[name] | section if name in config else section
        path.write_text(render(config))

    def stop(self, timeout: float = 20.0, number: int = signal.SIGTERM) -> int:
        code = super().stop(timeout, number)
        self.unmount()  # LiteFS leaves a busy mount behind
        return code

    def kill(self, part: str = "litefs") -> None:
        if part in ("litefs", "all"):
            super().stop(number=signal.SIGKILL)
        else:
            super().kill(part)

    def processes(self, part: str) -> list[psutil.Process]:
        return [psutil.Process(self.pid)] if part == "litefs" else super().processes(part)

    @property
    def is_answering(self) -> bool:
        return self.is_running and psutil.Process(self.pid).status() != psutil.STATUS_STOPPED

    def is_up(self) -> bool:
        return self.detector.device() is not None and (self.mount / ".lag").exists()

    def is_ready(self) -> bool:
        return self.server is None or super().is_ready()

    def is_primary(self) -> bool:
        with suppress(LiteFSApiError):
            return self.is_answering and self._info().is_primary
        return False

    def follows(self, primary: Node) -> bool:
        if "hostname" not in self.yml["lease"]:
            return self.is_serving()
        with suppress(LiteFSApiError):
            return self._info().primary == primary.name and self.is_serving()
        return False

    def _info(self) -> NodeInfo:
        """Ask the API: looking for a missing file on the mount can deadlock LiteFS while its role changes."""
        return LiteFSClient(self.litefs_url, timeout=30).info()
