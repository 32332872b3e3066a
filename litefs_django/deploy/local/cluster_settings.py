"""The settings of a local node: the site's settings for development, with the changes of a deploy.

The launcher passes its decisions in the variable LITEFS_LOCAL (node_setup.py).
"""

from __future__ import annotations

import json
import os
from pathlib import Path

from django.conf import global_settings

from litefs_django.deploy import node_settings
from litefs_django.deploy.isolation import guard, services
from litefs_django.deploy.isolation.rules import Isolation
from litefs_django.deploy.local.disks import Disk

_local = json.loads(os.environ["LITEFS_LOCAL"])

# Load the site's settings in isolation, and let their paths lead to this node's copy of the files.
_isolation = Isolation.inherited()
_disk = Disk(_isolation.directory, [Path(place) for place in _local["places"]])
_disk.redirect_storages()
_site = _disk.with_own_paths(guard.load_settings(_isolation, _local["module"], may_mount=True))
_site |= services.replaced_settings(_isolation, _site)

# Change them as litefs_settings.py does on a machine.
_site["LITEFS_DEPLOY"] = {
    "PUBLIC_UPLOADS": _local["public_uploads"],
    "DIRECTORIES": _local["directories"],
    "SHARED_DIRECTORIES": _local["shared_directories"],
}
_default = global_settings.STORAGES["default"]
if _local["signs_uploads"] and _site.get("STORAGES", {}).get("default", _default)["BACKEND"] != _default["BACKEND"]:
    _site["STORAGES"] = {**_site["STORAGES"], "default": _default}  # configure_node() extends only this one
_names = {alias: f"{alias}.sqlite3" for alias in _local["databases"]}
_offline = os.environ.get("LITEFS_OFFLINE_PATH", "")  # set for preparing.py, which uses plain files
_own_databases = _site["DATABASES"]
_shares_media = _local["place_of_uploads"] == "directory"
if _shares_media and not _site.get("MEDIA_ROOT"):
    _site["MEDIA_ROOT"] = _disk.own(_local["media_root"])
node_settings.configure_node(_site, _names, "directory" if _shares_media else "database")
for _alias, _name in _names.items():
    _site["DATABASES"][_alias] = {
        **_own_databases[_alias],
        "ENGINE": _local["engines"].get(_alias, node_settings.ENGINE),
        "NAME": os.path.join(_offline, _name),
    }

# The backup and the recipients of alerts are production's.
LITEFS = {key: value for key, value in _site.pop("LITEFS").items() if key not in ("BACKUP", "BACKUP_KEEP", "ALERTS")}
LITEFS |= {key: os.environ[f"LITEFS_{key}"] for key in ("MOUNT_PATH", "DATA_PATH", "RUN_PATH")}
LITEFS |= {"NODES": json.loads(os.environ["LITEFS_NODES"]), "BINARY": _local["binary"], "DRAIN_TIME": 0}
if _offline:
    ONLINE_LITEFS = LITEFS
    LITEFS = {"ENABLED": False}

globals().update(_site)

# The nodes serve plain HTTP on localhost.
globals().update({name: getattr(global_settings, name) for name in node_settings.HTTPS})
ALLOWED_HOSTS = [*_site.get("ALLOWED_HOSTS", ()), ".localhost", "127.0.0.1"]
SECURE_HSTS_SECONDS = 0
SESSION_COOKIE_DOMAIN = CSRF_COOKIE_DOMAIN = None

# In place of Caddy and collectstatic.
SITE_STATIC_ROOT = _site.get("STATIC_ROOT")
COMPRESS_ROOT = str(_disk.directory / "static")
STATIC_ROOT = node_settings.like(SITE_STATIC_ROOT, COMPRESS_ROOT)
STORAGES = {**_site["STORAGES"], "staticfiles": global_settings.STORAGES["staticfiles"]}
if _local["place_of_uploads"] == "disk":
    MEDIA_ROOT = _disk.own(_local["uploads"] or "") or _site.get("MEDIA_ROOT", "")
    STORAGES["default"] = _default
COMPRESS_OFFLINE = False
MIDDLEWARE = list(_site["MIDDLEWARE"])
MIDDLEWARE.insert(MIDDLEWARE.index(node_settings.MIDDLEWARE) + 1, "litefs_django.deploy.local.application.StaticFiles")
