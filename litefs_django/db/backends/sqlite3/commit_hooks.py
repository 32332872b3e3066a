"""on_commit() hooks run when Django runs them, but only once if their request starts again."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import TYPE_CHECKING

from litefs_django.db import current_request
from litefs_django.db.side_effects import describe_call

if TYPE_CHECKING:
    from django.http import HttpRequest


def run_once(hook: Callable[[], object]) -> Callable[[], object]:
    """Return a hook that is skipped if an earlier attempt of the current request has run it."""
    state = current_request.get()
    if state is None or not state.tracks_side_effects:
        return hook

    @wraps(hook)  # Django logs the name of a hook that fails
    def run() -> None:
        name = describe_call(hook)
        if state.side_effects.skip(name):
            return
        if state.must_defer_side_effect:
            # No exception: a package that wraps atomic() would not clean up. The response is discarded.
            state.stop_for_side_effect()
            return
        counts = {key: change.count for key, change in state.cache_changes.items()}
        unsaved = _describe_unsaved(state.request)
        hook()
        # A hook runs again if it has failed, was stopped at a write, or has changed what only this attempt could save.
        if state.is_stopped() or state.has_written or _describe_unsaved(state.request) != unsaved:
            return
        # A hook also runs again if it has changed the view's cache entry, for example to release the view's lock.
        if any(state.cache_changes[key].count != count for key, count in counts.items()):
            return
        for key in state.cache_changes.keys() - counts.keys():
            state.cache_changes_of_hooks.append(state.cache_changes.pop(key))
        state.side_effects.add(name)

    return run


def _describe_unsaved(request: HttpRequest | None) -> tuple[str, int]:
    """Return the changed session and the number of new messages. Django's middleware saves both after the view."""
    session = getattr(request, "session", None)
    changed = ""
    if session is not None and getattr(session, "modified", False):
        changed = repr(session.items())
    storage = getattr(request, "_messages", None)
    return changed, len(getattr(storage, "_queued_messages", ()))
