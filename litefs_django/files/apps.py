"""The configuration of the app for uploads."""

from __future__ import annotations

import sys

from django.apps import AppConfig


class FilesConfig(AppConfig):
    name = "litefs_django.files"
    label = "litefs_files"
    verbose_name = "Stored files"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        from litefs_django.files import checks  # noqa: F401  # importing it registers the check

        if sys.platform == "win32":  # it has no deployed sites
            return
        from litefs_django.files import django_patches

        django_patches.apply()
