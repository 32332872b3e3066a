"""The request to HEARTBEAT_URL."""

from __future__ import annotations

import ssl
from http.client import HTTPException
from urllib.error import HTTPError, URLError
from urllib.request import Request, urlopen

from litefs_django._litefs.alerts import times
from litefs_django._litefs.system.threads import run_in_thread


def request_heartbeat(url: str) -> str:
    """Return the error, or "" after a success. Unlike an exception's text, it never contains the URL."""

    def request() -> None:
        urlopen(Request(url, headers={"User-Agent": "litefs_django"}), timeout=times.TIMEOUT).close()

    try:
        run_in_thread(request).result(times.TIMEOUT)  # the socket's timeout covers neither DNS nor a slow response
    except HTTPError as error:
        error.close()
        return f"HTTP status {error.code}"
    except (OSError, HTTPException, ValueError, RuntimeError) as error:
        cause = error.reason if isinstance(error, URLError) and isinstance(error.reason, OSError) else error
        if isinstance(cause, TimeoutError):
            return timeout_error()
        return getattr(cause, "reason" if isinstance(cause, ssl.SSLError) else "strerror", "") or type(cause).__name__
    return ""


def timeout_error() -> str:
    return f"no answer within {times.TIMEOUT:g} s"
