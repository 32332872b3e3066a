"""Starts a release's server where no visitor reaches it, and requests one page."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from urllib.parse import unquote, urlsplit

from django.conf import settings

from litefs_django._litefs.system import unix_socket
from litefs_django.deploy import layout
from litefs_django.deploy.common.visit import Get, Response, Visit, fetch, page_problem
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.isolation.rules import ISOLATED_PYTHON

_TIMEOUT = 120.0  # seconds


def try_server(release: Path, domain: str, path: str | None, variables: Mapping[str, str]) -> dict[str, str]:
    """Return the flaws of the page. Without a `path`, no view runs.

    Raise DeployError if the server fails, after it has printed its error.
    """
    is_rehearsal = layout.REHEARSAL in variables
    python = ISOLATED_PYTHON if is_rehearsal else [sys.executable]
    with tempfile.TemporaryDirectory() as directory:
        get = partial(_get, Path(directory, "socket"))

        def get_path(path: str) -> Response:
            return get(f"https://{domain}{path}", {})

        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(f"{directory}/socket")
            listener.listen()
            options = ["--config", str(release / "gunicorn.conf.py"), "--workers=1", "--log-level=warning"]
            server = subprocess.Popen(
                [*python, "-m", "gunicorn", *options, f"--bind=fd://{listener.fileno()}"],
                env={**os.environ, **variables, "LITEFS_TRIAL": "1"},
                stdout=sys.stderr,
                pass_fds=[listener.fileno()],
            )
        try:
            if not (status := get_path("/litefs/liveness").status):
                raise DeployError("The server does not start.")
            if not is_rehearsal and status not in (200, 503):
                raise DeployError("The server does not use LiteFSMiddleware. Does wsgi.py force other settings?")
            if path and (problem := page_problem(get_path, domain, path)):
                raise DeployError(f"The server {problem}.")
            domains = settings.LITEFS_DEPLOY["DOMAINS"]  # type: ignore[misc]
            return find_flaws(get, release, domains, path) if path else {}
        finally:
            server.terminate()
            server.wait()


def find_flaws(get: Get, release: Path, domains: Sequence[str], path: str) -> dict[str, str]:
    """Of the site's own assets, check only static files: the site may have configured Caddy to serve the others."""
    prefix = settings.STATIC_URL or ""

    def is_static(path: str) -> bool:
        return bool(prefix.strip("/")) and path.startswith(prefix)

    def get_like_caddy(url: str, headers: Mapping[str, str]) -> Response:
        if not is_static(path := urlsplit(url).path):
            return get(url, headers)
        name = unquote(path.removeprefix(prefix))
        # A page from the site's cache still has the hashes of the running release.
        roots = [release, layout.CURRENT] if re.search(r"\.[0-9a-f]{12}\.", name) else [release]
        return Response(200 if any(os.path.exists(f"{root}/static/{name}") for root in roots) else 404)

    return Visit(get_like_caddy, domains, is_static).check(path).flaws


def _get(socket_path: Path, url: str, headers: Mapping[str, str]) -> Response:
    return fetch(lambda _: unix_socket.connect(socket_path, _TIMEOUT), url, {**headers, "X-Forwarded-Proto": "https"})
