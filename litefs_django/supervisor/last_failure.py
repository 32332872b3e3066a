"""The reason why litefs_run has failed last. It restarts at once, so the end of its log shows only the next attempt.

The start script of a deployed machine names the file in a variable. Without that, nothing is stored. The file has the
time, and then the reason:

    1767225600
    The check or the restore of LITEFS["BACKUP"] failed.
    CommandError: The bucket does not exist.
"""

import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import quote, quote_plus

from litefs_django.system.atomic_file import write_atomically

VARIABLE = "LITEFS_FAILURE_FILE"
_PROOF = 10.0  # seconds that a node must run, because a server may fail soon after its start
_MAX_LENGTH = 2000  # characters
_SECRET_NAME = re.compile(
    "API|AUTH|CREDENTIAL|DSN|HOOK|KEY|PASS|PRIVATE|SALT|SECRET|SIG|TOKEN|(ALERT|HEARTBEAT)_URL", re.IGNORECASE
)
_MIN_SECRET = 6  # characters; shorter values, like "1" and "False", are part of any text


def record(reason: str) -> None:
    """Store the reason without secrets."""
    if name := os.environ.get(VARIABLE):
        text = _without_secrets(reason).encode(errors="backslashreplace").decode()
        with suppress(OSError):  # the log has the reason, too
            write_atomically(Path(name), f"{int(time.time())}\n{text[:_MAX_LENGTH]}\n")


@contextmanager
def recording() -> Iterator[None]:
    """Record an exception of the block, and raise it again."""
    try:
        yield
    except Exception as error:
        record(str(error) or repr(error))
        raise


class Recovery:
    """Removes the reason once the node runs well."""

    def __init__(self) -> None:
        self._path = os.environ.get(VARIABLE)
        self._running_since: float | None = None

    def update(self, *, is_running: bool) -> None:
        """Call this regularly."""
        now = time.monotonic()
        if not is_running:
            self._running_since = None
        elif self._running_since is None:
            self._running_since = now
        elif self._path and now >= self._running_since + _PROOF:
            with suppress(OSError):  # usually, there is no such file
                os.unlink(self._path)
            self._path = None


def _without_secrets(text: str) -> str:
    """Mask the values of secret variables, and the passwords and secret parameters of URLs."""
    values = [value for name, value in os.environ.items() if _SECRET_NAME.search(name)]
    parts = {part for value in values for part in (value, *value.split()) if len(part) >= _MIN_SECRET}
    forms = {form for part in parts for form in (part, quote(part), quote_plus(part), repr(part)[1:-1])}
    for form in sorted(forms, key=len, reverse=True):  # a short one may be part of a longer one
        text = text.replace(form, "***")
    text = re.sub(r"(?<=://)\S+@", "***@", text)
    return re.sub(r"(?<=[?&])([\w-]+)=[^\s&'\"]+", _mask_parameter, text)


def _mask_parameter(found: re.Match[str]) -> str:
    return f"{found[1]}=***" if _SECRET_NAME.search(found[1]) else found[0]
