"""The request to HEARTBEAT_URL."""

import re
import ssl
from http.client import HTTPException
from urllib.error import HTTPError, URLError
from urllib.request import Request, urlopen

from litefs_django.alerts import times
from litefs_django.conf.validators import split_urls
from litefs_django.system.threads import run_in_thread

_READ_BYTES = 1024
_COPY = "so copy the URL for pings from the service again"
# The beginnings of bodies that have the status 200, although the service has ignored the request.
_REFUSALS = {
    rb"OK \(not found\)": f"the service has no check with this URL, {_COPY}",  # Healthchecks.io
    rb"OK \(rate limited\)": "the service has ignored the request, because this URL gets too many",  # Healthchecks.io
    rb'\{\s*"ok"\s*:\s*false': f"the monitor is paused or does not exist, {_COPY}",  # Uptime Kuma 1.16
}
# A dashboard, a login, or any wrong path of Uptime Kuma. An unknown service might also confirm with a page.
_PAGE = {rb"(?i)\s*<(!doctype html|html)": f"the answer is a web page instead of a confirmation, {_COPY}"}


def request_heartbeat(url: str, *, refuses_pages: bool = False) -> str:
    """Request the URL. Return the error, or "" after a success. The error never contains the URL, a secret."""
    first, *others = split_urls(url)

    def request() -> bytes:
        with urlopen(Request(first, headers={"User-Agent": "litefs_django"}), timeout=times.TIMEOUT) as response:
            return bytes(response.read(_READ_BYTES))

    try:
        # The socket's timeout covers neither DNS nor a slow response.
        body = run_in_thread(request).result(times.TIMEOUT)
    except HTTPError as error:
        error.close()
        return f"HTTP status {error.code}"
    except (OSError, HTTPException, ValueError, RuntimeError) as error:
        cause = error.reason if isinstance(error, URLError) and isinstance(error.reason, OSError) else error
        if isinstance(cause, TimeoutError):
            return timeout_error()
        attribute = "reason" if isinstance(cause, ssl.SSLError) else "strerror"
        return getattr(cause, attribute, "") or type(cause).__name__
    if others:
        return "the value has several URLs, and only the first is requested, so remove the others"
    refusals = _REFUSALS | _PAGE if refuses_pages else _REFUSALS
    return next((reason for pattern, reason in refusals.items() if re.match(pattern, body)), "")


def timeout_error() -> str:
    return f"no answer within {times.TIMEOUT:g} s"
