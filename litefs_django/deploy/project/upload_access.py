"""Lets the owner of a new site decide who may read its uploads. Its development server gives the suggestion."""

from __future__ import annotations

import sys
from contextlib import suppress

from django.apps import apps
from django.conf import settings
from django.core.management import get_commands, load_command_class
from django.urls import resolve
from django.utils.module_loading import import_string
from django.views.static import serve

from litefs_django.checks.caches_sessions_uploads import file_fields, is_on_disk
from litefs_django.deploy.console import Console

_READERS = {
    True: "everyone who has an upload's URL can read it, as with nginx",
    False: "only a signed link, such as file.url, opens an upload",
}
_ANSWERS = {"everyone": True, "signed": False}


def has_uploads() -> bool:
    return is_on_disk("default") and bool(settings.MEDIA_ROOT or file_fields())


def suggests_everyone() -> bool:
    """Return True if runserver gives an upload to each visitor. This makes no request, which could write."""
    if apps.is_installed("wagtail.documents"):
        return False
    path = f"{settings.MEDIA_URL}a.jpg"
    with suppress(Exception):  # the checks report a site that does not load
        if settings.MEDIA_URL == "/" or import_string("litefs_django.files.signed_storage.requires_login")():
            return False
        # Mezzanine's runserver serves the uploads like static files.
        app = get_commands()["runserver"]
        if not app.startswith("django."):
            with suppress(Exception):
                command = load_command_class(app, "runserver")
                handler = command.get_handler(use_static_handler=True, insecure_serving=False)  # type: ignore[attr-defined]
                if handler._should_handle(path):
                    return True
        return resolve(path).func is serve
    return False


def assume(console: Console, subject: str) -> bool:
    """Print the suggested answer, and return True if it is "everyone"."""
    is_public = suggests_everyone()
    console.note(f"{subject} that {_READERS[is_public]}. {_reason(is_public)} The first deploy asks.")
    return is_public


def ask(console: Console, file: str) -> bool:
    """Return True only if the owner has typed that everyone may read the uploads."""
    if console.is_interactive and sys.stdin.isatty():
        is_public = suggests_everyone()
        options = "".join(f"\n  {word}: {_READERS[value]}" for word, value in _ANSWERS.items())
        suggestion = "everyone" if is_public else "signed"
        console.note(f"Who may read the uploads?{options}\n{_reason(is_public)} Suggested answer: {suggestion}")
        return _ANSWERS[console.choose(_ANSWERS)]
    fix = f'To change that, set "PUBLIC_UPLOADS" in {file}.'
    console.note(f"The deploy is not interactive, so {_READERS[False]}. {fix}")
    return False


def _reason(is_public: bool) -> str:
    if apps.is_installed("wagtail.documents"):
        return "Wagtail's private documents are among the uploads."
    return f"Your development server {'gives' if is_public else 'does not give'} them to everyone."
