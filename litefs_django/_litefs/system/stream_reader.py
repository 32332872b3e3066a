"""A stream whose data can be processed as it arrives, without waking a task."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any


class Reader(asyncio.StreamReader):
    """Offers arriving data to `take`. Once that returns False, the data and all after it go into the buffer."""

    take: Callable[[bytes], bool] | None = None

    def feed_data(self, data: Any) -> None:
        if self.take is not None:
            was_taken = self.take(bytes(data))
            if was_taken:
                return
            self.take = None
        super().feed_data(data)
