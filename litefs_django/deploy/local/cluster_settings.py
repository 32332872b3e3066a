"""The settings of a local node: the site's settings for development, with the changes of a deploy.

Each step below builds on the one before, as the lines of a settings file do.
"""

import json
import os
from typing import Any

from django.conf import global_settings

from litefs_django.deploy import node_settings, read_only
from litefs_django.deploy.isolation import guard, services
from litefs_django.deploy.isolation.rules import Isolation
from litefs_django.deploy.local.disks import Disk
from litefs_django.deploy.local.node_description import NodeDescription, database_name, run_lines

_default_storage = global_settings.STORAGES["default"]

_local = NodeDescription.inherited()
_isolation = Isolation.inherited()
_disk = Disk(_isolation.directory, _local.places)
_offline = os.environ.get("LITEFS_OFFLINE_PATH", "")  # set for preparing.py, which uses plain files


def _load() -> dict[str, Any]:
    """Load the site's settings in isolation, and let their paths lead to this node's copy of the files."""
    # This comes first, because the settings may create a storage, which keeps its location.
    _disk.redirect_storages()
    read_only.protect_copy(_disk.root, _isolation.also_writable)
    site: dict[str, Any] = _disk.with_own_paths(guard.load_settings(_isolation, _local.module, may_mount=True))
    return site | services.replaced_settings(_isolation, site)


def _configure_like_a_machine(site: dict[str, Any]) -> None:
    """Change the settings as litefs_settings.py does."""
    site["LITEFS_DEPLOY"] = {
        "PUBLIC_UPLOADS": _local.public_uploads,
        "DIRECTORIES": _local.directories,
        "SHARED_DIRECTORIES": _local.shared_directories,
    }
    storages = site.get("STORAGES", {})
    if _local.signs_uploads and storages.get("default", _default_storage)["BACKEND"] != _default_storage["BACKEND"]:
        site["STORAGES"] = {**storages, "default": _default_storage}  # configure_node() extends only this one
    shares_media = _local.place_of_uploads == "directory"
    if shares_media and _local.needs_media_root:
        site["MEDIA_ROOT"] = _disk.own(_local.media_root)
    names = {alias: database_name(alias) for alias in _local.databases}
    own_databases = site["DATABASES"]
    node_settings.configure_node(site, names, shares_media=shares_media)
    # configure_node() drops the OPTIONS of an ENGINE that it does not recognize. Here, all are SQLite's, and must stay.
    for alias, name in names.items():
        site["DATABASES"][alias] = {
            **own_databases[alias],
            "ENGINE": _local.engines.get(alias, node_settings.ENGINE),
            "NAME": node_settings.like(own_databases[alias].get("NAME"), os.path.join(_offline, name)),
        }
    run_lines(_local.lines, site)


def _local_litefs(of_machine: dict[str, Any]) -> dict[str, Any]:
    """Return the setting LITEFS of this node."""
    # The backup and the recipients of alerts are production's.
    litefs = {key: value for key, value in of_machine.items() if key not in ("BACKUP", "BACKUP_KEEP", "ALERTS")}
    # nodes.node_variables() has set these variables.
    litefs |= {key: os.environ[f"LITEFS_{key}"] for key in ("MOUNT_PATH", "DATA_PATH", "RUN_PATH")}
    return litefs | {"NODES": json.loads(os.environ["LITEFS_NODES"]), "BINARY": _local.binary, "DRAIN_TIME": 0}


_site = _load()
_configure_like_a_machine(_site)
globals().update(_site)

LITEFS = _local_litefs(_site["LITEFS"])
if _offline:
    ONLINE_LITEFS = LITEFS
    LITEFS = {"ENABLED": False}

# The nodes serve plain HTTP on localhost.
globals().update({name: getattr(global_settings, name) for name in node_settings.HTTPS})
ALLOWED_HOSTS = [*_site.get("ALLOWED_HOSTS", ()), ".localhost", "127.0.0.1"]
SECURE_HSTS_SECONDS = 0
SESSION_COOKIE_DOMAIN = CSRF_COOKIE_DOMAIN = None

# In place of Caddy and collectstatic. site_copy.py fills this directory.
COMPRESS_ROOT = str(_disk.static_root)
STATIC_ROOT = node_settings.like(_site.get("STATIC_ROOT"), COMPRESS_ROOT)
STORAGES = {**_site["STORAGES"], "staticfiles": global_settings.STORAGES["staticfiles"]}
if _local.place_of_uploads == "disk":
    MEDIA_ROOT = _disk.own(_local.uploads or "") or _site.get("MEDIA_ROOT", "")
    STORAGES["default"] = _default_storage
COMPRESS_OFFLINE = False
MIDDLEWARE = list(_site["MIDDLEWARE"])
MIDDLEWARE.insert(MIDDLEWARE.index(node_settings.MIDDLEWARE) + 1, "litefs_django.deploy.local.application.StaticFiles")
