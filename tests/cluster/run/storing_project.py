"""Settings of a site with uploaded files and queued tasks."""

from __future__ import annotations

from tests.cluster.raft import project
from tests.cluster.raft.project import *  # noqa: F403

# Not in the module's __all__.
ALLOWED_HOSTS, MIDDLEWARE, ROOT_URLCONF = project.ALLOWED_HOSTS, project.MIDDLEWARE, project.ROOT_URLCONF
INSTALLED_APPS = [*project.INSTALLED_APPS, "litefs_django.files"]
STORAGES = {"default": {"BACKEND": "litefs_django.files.storage.DatabaseStorage"}}
