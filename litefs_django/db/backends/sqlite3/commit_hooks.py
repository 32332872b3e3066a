"""on_commit() hooks run when Django runs them, but only once if their request starts again."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps

from litefs_django import current_request
from litefs_django.side_effects import describe_call


def run_once(hook: Callable[[], object]) -> Callable[[], object]:
    request = current_request.get()
    if request is None:
        return hook

    @wraps(hook)  # Django logs the name of a hook that fails
    def run() -> None:
        if request.defers_side_effects:
            # No exception: a package that wraps atomic() would not clean up. The response is discarded.
            request.stop_for_side_effect()
        name = describe_call(hook)
        if request.is_stopped() or request.side_effects.skip(name):
            return
        changes = request.cache_changes.copy()
        try:
            hook()
        finally:
            # A hook that was stopped at a write runs again. A finished hook does not, so its cache changes stay.
            if not request.is_stopped() and not request.has_written:
                request.cache_changes = changes
                request.side_effects.add(name)

    return run
