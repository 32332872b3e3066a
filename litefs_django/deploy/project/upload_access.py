"""Lets the owner of a new site decide who may read its uploads. Its development server gives the suggestion."""

import sys
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.management import get_commands, load_command_class
from django.urls import resolve
from django.utils.module_loading import import_string
from django.views.static import serve

from litefs_django.checks.storages import file_fields
from litefs_django.conf.media_root import is_on_disk
from litefs_django.deploy.console import Console

_ANSWERS = {
    "everyone": "everyone who has an upload's URL can read it, as with nginx",
    "signed": "only a signed link, such as file.url, opens an upload",
}


def has_uploads() -> bool:
    return is_on_disk("default") and bool(settings.MEDIA_ROOT or file_fields())


def suggests_everyone() -> bool:
    """Return True if runserver gives an upload to each visitor. This makes no request, which could write."""
    if apps.is_installed("wagtail.documents"):
        return False
    path = f"{settings.MEDIA_URL}a.jpg"
    try:
        # The deploy may not import the app `files`, which is a layer above it (pyproject.toml).
        if settings.MEDIA_URL == "/" or import_string("litefs_django.deploy.uploads.signed_storage.requires_login")():
            return False
        return _is_served_as_static(path) or resolve(path).func is serve
    except Exception:  # no URL pattern matches, or the site does not load, which the checks report
        return False


def _is_served_as_static(path: str) -> bool:
    """Return True if an app's own runserver serves this path like a static file, as Mezzanine's does."""
    app = get_commands()["runserver"]
    if app.startswith("django."):
        return False
    try:
        command: Any = load_command_class(app, "runserver")
        return bool(command.get_handler(use_static_handler=True, insecure_serving=False)._should_handle(path))
    except Exception:  # the command of another app need not have these methods
        return False


def assume(console: Console, subject: str) -> bool:
    """Print the suggested answer, and return True if it is "everyone"."""
    answer, reason = _suggest()
    console.note(f"{subject} that {_ANSWERS[answer]}. {reason} The first deploy asks.")
    return answer == "everyone"


def ask(console: Console, file: str) -> bool:
    """Return True only if the owner has typed that everyone may read the uploads."""
    if console.is_interactive and sys.stdin.isatty():
        suggestion, reason = _suggest()
        options = "".join(f"\n  {answer}: {meaning}" for answer, meaning in _ANSWERS.items())
        console.note(f"Who may read the uploads?{options}\n{reason} Suggested answer: {suggestion}")
        return console.choose(_ANSWERS) == "everyone"
    fix = f'To change that, set "PUBLIC_UPLOADS" in {file}.'
    console.note(f"The deploy is not interactive, so {_ANSWERS['signed']}. {fix}")
    return False


def _suggest() -> tuple[str, str]:
    """Return the suggested answer, and a sentence with its reason."""
    if suggests_everyone():
        return "everyone", "Your development server gives them to everyone."
    if apps.is_installed("wagtail.documents"):
        return "signed", "Wagtail's private documents are among the uploads."
    return "signed", "Your development server does not give them to everyone."
