"""Check that a site whose storage is in the database has the app with its tables."""

from __future__ import annotations

from collections.abc import Iterator

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Error

from litefs_django.checks.base import check

_APP = "litefs_django.files"


def _aliases_that_need_the_app() -> list[str]:
    return [alias for alias, storage in settings.STORAGES.items() if storage.get("BACKEND", "").startswith(f"{_APP}.")]


@check("project", _aliases_that_need_the_app)
def check_files_app(aliases: list[str]) -> Iterator[CheckMessage]:
    if not apps.is_installed(_APP):
        yield Error(
            f'STORAGES["{aliases[0]}"]: The storage needs the app {_APP}.',
            hint=f'Add "{_APP}" to INSTALLED_APPS.',
            id="litefs_django.E060",
        )
