"""The configuration of the app for uploads."""

import sys
from functools import cache, wraps
from typing import Any

from django.apps import AppConfig
from django.db.migrations.executor import MigrationExecutor


class FilesConfig(AppConfig):
    name = "litefs_django.files"
    label = "litefs_files"
    verbose_name = "Stored files"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        from litefs_django.files import checks  # noqa: F401  # importing it registers the check

        if sys.platform == "win32":  # it has no deployed sites
            return
        from litefs_django.deploy.uploads import django_patches

        django_patches.apply()
        _create_tables_first()


@cache
def _create_tables_first() -> None:
    """Migrate this app before all others, because any migration may store a file.

    With `run_before`, Django would reject the history of an existing database.
    """
    original = MigrationExecutor.migration_plan

    @wraps(original)
    def migration_plan(executor: MigrationExecutor, targets: Any, clean_start: bool = False) -> Any:
        files_first = sorted(targets, key=lambda target: target[0] != FilesConfig.label)
        return original(executor, files_first, clean_start)

    MigrationExecutor.migration_plan = migration_plan  # type: ignore[assignment, method-assign]
