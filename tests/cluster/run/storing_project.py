"""Settings of a site with uploaded files and queued tasks."""

from __future__ import annotations

from tests.cluster.project_settings import DATABASES, DEFAULT_AUTO_FIELD, LITEFS, SECRET_KEY, USE_TZ
from tests.cluster.raft import project
from tests.cluster.raft.project import ALLOWED_HOSTS, MIDDLEWARE, ROOT_URLCONF

INSTALLED_APPS = [*project.INSTALLED_APPS, "litefs_django.files"]
STORAGES = {"default": {"BACKEND": "litefs_django.files.storage.DatabaseStorage"}}

__all__ = ["ALLOWED_HOSTS", "DATABASES", "DEFAULT_AUTO_FIELD", "LITEFS", "MIDDLEWARE", "ROOT_URLCONF"]
__all__ += ["SECRET_KEY", "USE_TZ"]
