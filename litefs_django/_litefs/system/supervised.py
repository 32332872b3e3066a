"""The mark of the processes that litefs_run starts in order to serve: the restore, the migrations and the server."""

from __future__ import annotations

import os

VARIABLE = "LITEFS_SUPERVISED"


def is_supervised() -> bool:
    return VARIABLE in os.environ
