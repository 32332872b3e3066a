"""The response of a deployed primary that waits for a migration. The node that forwards the request then holds it.

The primary's waiting room has no SECRET, so it cannot sign a refusal. It returns a digest of the request's signature
instead. No view sees that signature, and with HTTPS nobody on the way does.
"""

import hashlib
import time

HEADER = "Litefs-Django-Hold"
MAX_WAIT = 60  # seconds from the arrival of a request at its first machine


def receipt(hop: str) -> str:
    """Return the value of HEADER for the request with this value of HOP."""
    return hashlib.sha256(hop.encode()).hexdigest()


def is_hold(value: str | None, hop: str, url: str) -> bool:
    """Return True if this value of HEADER proves that the node at `url` has not run the request."""
    return value is not None and url.lower().startswith("https:") and value == receipt(hop)


def time_left(request_start: str) -> float:
    """Return the seconds for which a request with this value of X-Request-Start may still be held."""
    try:
        age = time.time() - float(request_start)
    except ValueError:  # the call of a function has no such header
        return MAX_WAIT
    return MAX_WAIT - max(0.0, age)
