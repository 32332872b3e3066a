"""A router that gives the stored files a database of their own."""

from typing import Any

from django.db.models import Model

from litefs_django.files.apps import FilesConfig

_ALIAS = "files"


class FilesRouter:
    """Keep the stored files in DATABASES["files"], and all other tables out of it."""

    def db_for_read(self, model: type[Model], **hints: Any) -> str | None:
        return _ALIAS if model._meta.app_label == FilesConfig.label else None

    db_for_write = db_for_read

    def allow_migrate(self, db: str, app_label: str, **hints: Any) -> bool | None:
        if app_label == FilesConfig.label:
            return db == _ALIAS
        return False if db == _ALIAS else None
