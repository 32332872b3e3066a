"""Sets the header X-Real-IP to the client's address, on machines and on local nodes.

Sites that were written for nginx trust this header, so a visitor's own value must never reach them. The primary gets
the value that the first node has set, because a forwarded request keeps its headers.
"""

from typing import Any

from litefs_django.conf import site_conf
from litefs_django.monitoring.endpoints import is_endpoint

_HEADER = b"x-real-ip"


def set_in_environ(environ: dict[str, Any]) -> None:
    """Set the header of a WSGI request to its REMOTE_ADDR."""
    if not _is_own(environ.get("PATH_INFO", "")):
        environ["HTTP_X_REAL_IP"] = environ["REMOTE_ADDR"]


def with_header(scope: dict[str, Any]) -> dict[str, Any]:
    """Return an ASGI scope whose header has the address of its client."""
    if scope["type"] == "lifespan" or _is_own(scope["path"]):
        return scope
    headers = [header for header in scope["headers"] if header[0] != _HEADER]
    headers.append((_HEADER, scope["client"][0].encode("latin-1")))
    return {**scope, "headers": headers}


def _is_own(path: str) -> bool:
    """Return True for the health checks and the metrics. With the header, they would take each client for a proxy."""
    return (
        path.startswith("/litefs/")
        and site_conf.is_enabled_in_settings()
        and is_endpoint(path, site_conf.get_settings())
    )
