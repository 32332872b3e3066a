"""Starts a release's server where no visitor reaches it, and requests one page."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from litefs_django._litefs.system import unix_socket
from litefs_django.deploy.check_page import page_problem
from litefs_django.deploy.errors import DeployError

_TIMEOUT = 120.0  # seconds
_MAX_PAGE = 1 << 20


def try_server(release: Path, domain: str, path: str | None, variables: Mapping[str, str]) -> None:
    """Raise DeployError, after the server has printed its error. Without a `path`, no view runs."""
    with tempfile.TemporaryDirectory() as directory:
        get = partial(_get, f"{directory}/socket", domain)
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(f"{directory}/socket")
            listener.listen()
            options = ["--config", str(release / "gunicorn.conf.py"), "--workers=1", "--log-level=warning"]
            server = subprocess.Popen(
                [sys.executable, "-m", "gunicorn", *options, f"--bind=fd://{listener.fileno()}"],
                env={**os.environ, **variables, "LITEFS_TRIAL": "1"},
                stdout=sys.stderr,
                pass_fds=[listener.fileno()],
            )
        try:
            if not (status := get("/litefs/liveness")[0]):
                raise DeployError("The server does not start.")
            if "LITEFS_REHEARSAL" not in variables and status not in (200, 503):
                raise DeployError("The server does not use LiteFSMiddleware. Does wsgi.py force other settings?")
            if path and (problem := page_problem(get, domain, path)):
                raise DeployError(f"The server {problem}.")
        finally:
            server.terminate()
            server.wait()


def _get(socket_path: str, domain: str, path: str) -> tuple[int, str]:
    with suppress(OSError, HTTPException), closing(HTTPConnection(domain)) as connection:
        connection.sock = unix_socket.connect(Path(socket_path), _TIMEOUT)
        connection.request("GET", path, headers={"X-Forwarded-Proto": "https", "Connection": "close"})
        with connection.getresponse() as response:
            response.read(_MAX_PAGE)
            return response.status, response.getheader("Location", "")
    return 0, ""
