"""Starts a release's server where no visitor reaches it, and requests one page."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from litefs_django.deploy.errors import DeployError

_TIMEOUT = 120.0  # seconds


def try_server(release: Path, domain: str, path: str | None, variables: Mapping[str, str]) -> None:
    """Raise DeployError, after the server has printed its error. Without a `path`, no view runs."""
    with tempfile.TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX) as client:
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(f"{directory}/socket")
            listener.listen()
            client.connect(f"{directory}/socket")
            options = ["--config", str(release / "gunicorn.conf.py"), "--workers=1", "--log-level=warning"]
            server = subprocess.Popen(
                [sys.executable, "-m", "gunicorn", *options, f"--bind=fd://{listener.fileno()}"],
                env={**os.environ, **variables, "LITEFS_TRIAL": "1"},
                stdout=sys.stderr,
                pass_fds=[listener.fileno()],
            )
        try:
            status = _request(client, domain, path or "/litefs/liveness")
        except (OSError, HTTPException) as error:
            reason = f"does not answer within {_TIMEOUT:g} s" if isinstance(error, TimeoutError) else "does not start"
            raise DeployError(f"The server {reason}.") from error
        finally:
            server.terminate()
            server.wait()
    if path and status >= 500:
        raise DeployError(f"The response to {path} has the status {status}.")
    if not path and status not in (200, 503):
        raise DeployError("The server does not use LiteFSMiddleware. Do wsgi.py or asgi.py force other settings?")


def _request(client: socket.socket, domain: str, path: str) -> int:
    client.settimeout(_TIMEOUT)
    with closing(HTTPConnection(domain)) as connection:
        connection.sock = client
        connection.request("GET", path, headers={"X-Forwarded-Proto": "https", "Connection": "close"})
        with connection.getresponse() as response:
            return response.status
