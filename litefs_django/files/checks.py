"""System check of the URL that serves the files of DatabaseStorage."""

from collections.abc import Sequence
from typing import Any

from django.apps import AppConfig
from django.conf import settings
from django.core.checks import CheckMessage, Tags, Warning, register
from django.core.exceptions import ImproperlyConfigured
from django.core.files.storage import Storage, storages
from django.utils.module_loading import import_string

from litefs_django.files.storage import DatabaseStorage, MissingURLPattern


@register(Tags.urls)
def check_url(app_configs: Sequence[AppConfig] | None, **kwargs: Any) -> list[CheckMessage]:
    """Warn if pages with uploaded files would fail (W012)."""
    if not getattr(settings, "ROOT_URLCONF", None):  # a project without pages
        return []
    for alias in settings.STORAGES:
        try:
            backend = import_string(settings.STORAGES[alias]["BACKEND"])
            is_class = isinstance(backend, type) and issubclass(backend, Storage)  # not a function or a lazy object
            if is_class and not issubclass(backend, DatabaseStorage):
                continue  # creating another kind may open a connection
            storage = storages[alias]
        except Exception:
            continue  # Django reports this if the site uses the storage
        if isinstance(storage, DatabaseStorage):
            try:
                storage.url("name")
            except MissingURLPattern as error:
                return [Warning(error.problem, hint=error.hint, id="litefs_django.W012")]
            except ImproperlyConfigured as error:  # as for a URLconf without patterns
                return [Warning(str(error), id="litefs_django.W012")]
    return []
