from __future__ import annotations

import threading
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

from litefs_django.cluster.peers.control import ControlServer, ProgressCallback, ask


def test_progress_does_not_wait_for_a_slow_client(tmp_path: Path) -> None:
    has_reported = threading.Event()

    def promote(request: Mapping[str, Any], report: ProgressCallback) -> str:
        for _ in range(5000):  # more than the socket's buffer takes
            report("waiting for web2 to catch up")
        has_reported.set()
        return "done"

    def read_slowly(text: str) -> None:
        assert has_reported.wait(4)

    with closing(ControlServer(tmp_path, {"promote": promote})):
        assert ask(tmp_path, "promote", read_slowly, timeout=10) == "done"
