"""The app's configuration, which registers the checks and installs what forwarding needs at Django's start."""

from contextlib import suppress
from typing import Any

from django.apps import AppConfig, apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.db.models.signals import post_migrate


class LiteFSConfig(AppConfig):
    name = "litefs_django"
    label = "litefs_django"
    verbose_name = "LiteFS"

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        from litefs_django.db.real_names import resolve_names
        from litefs_django.jobs import threads

        # Now, because the ready() of an earlier app can start a thread.
        threads.watch_loading()
        # Now, because the models and the ready() of an earlier app can read NAME.
        resolve_names()

    def ready(self) -> None:
        # These imports read the settings.
        from litefs_django import checks  # importing checks registers them
        from litefs_django.checks.setups import is_shared
        from litefs_django.conf import site_conf  # importing checks registers them

        site_conf.read.cache_clear()  # the shared directories depend on the storage, which may import models
        if site_conf.is_loaded_by_server():
            checks.configuration.refuse_disabled_node()
        site_conf.prepare_tests()
        site_conf.hide_alert_urls()
        if settings.FILE_UPLOAD_TEMP_DIR and is_shared(settings.FILE_UPLOAD_TEMP_DIR):
            # Django would rename a large upload while it is open. Only its close(), after the response, would save it.
            settings.FILE_UPLOAD_TEMP_DIR = None
        post_migrate.connect(_finish_migrating, sender=self)
        if site_conf.is_enabled():
            from litefs_django.forwarding.running.other_middleware import convert_forward_requests

            convert_forward_requests()
            _guard_links()
        if apps.is_installed("dbbackup") and site_conf.databases():
            # Before version 5, django-dbbackup lacks the base class, and fails for an ENGINE that it does not know.
            with suppress(ImportError):
                from litefs_django import dbbackup

                dbbackup.register()
        if apps.is_installed("django_prometheus"):
            from litefs_django.monitoring import query_metrics  # noqa: F401  # importing it connects a signal


def _guard_links() -> None:
    from litefs_django.conf import site_conf

    with suppress(ImproperlyConfigured):  # the checks report it
        if site_conf.get_settings().shared_directories:
            from litefs_django.directories import publishing

            publishing.guard_django()


def _finish_migrating(using: str, **kwargs: object) -> None:
    """Delete the records that a run of migrations needs only until it ends."""
    from litefs_django.db.used_ids.schema_changes import finish_migrating
    from litefs_django.migrating import progress

    if hasattr(connections[using], "is_on_litefs"):
        # litefs_migrate may have begun a migration that `migrate --fake` has recorded.
        progress.delete_ended(connections[using])
        finish_migrating(connections[using])
        _drop_request_ids(connections[using])


def _drop_request_ids(connection: Any) -> None:
    """Drop the table in which format 8 has stored the ids of forwarded requests."""
    if connection.is_on_litefs and "litefs_requests" in connection.introspection.table_names():
        with connection.cursor() as cursor:
            cursor.execute("DROP TABLE main.litefs_requests")
