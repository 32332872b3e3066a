"""Turns a site's settings into those of a node. Sites import this module in litefs_settings.py.

Django is still loading the settings then, so this module must not read `django.conf.settings`.
"""

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from django.conf import global_settings
from django.core.exceptions import ImproperlyConfigured

from litefs_django.deploy import layout, pausing, read_only
from litefs_django.deploy.layout import SiteLayout
from litefs_django.deploy.this_site import here

ENGINE = "litefs_django.db.backends.sqlite3"
SHARED_STORAGE = "litefs_django.files.shared_storage.SharedStorage"
MEDIA = "MEDIA_ROOT"  # the name of that shared directory
_DEFAULT_MEDIA_ROOT = "litefs_media"  # beside manage.py
_URLCONF = "litefs_django.files.deployed_urls"
MIDDLEWARE = "litefs_django.middleware.LiteFSMiddleware"
_SESSIONS_APP = "django.contrib.sessions"
_SHARED_STATIC = "litefs_django.deploy.on_machine.shared_static.SharedStaticFiles"
# The keys of LITEFS that describe the nodes of a cluster. A site's own values are for other nodes.
OF_THE_NODES = (
    *("ENABLED", "LEADER_ELECTION", "PRIMARY", "CONSUL", "NODE", "NODES", "SECRET", "FORWARDING", "BINARY"),
    *("BIND_ADDRESS", "HTTP_PORT", "RELAY_PORT", "MOUNT_PATH", "DATA_PATH", "RUN_PATH", "SHARED_DIRECTORIES"),
)
HTTPS = {
    "SECURE_PROXY_SSL_HEADER": ("HTTP_X_FORWARDED_PROTO", "https"),
    "SECURE_SSL_REDIRECT": True,
    "SESSION_COOKIE_SECURE": True,
    "CSRF_COOKIE_SECURE": True,
}

# At the import, because litefs_settings.py imports the site's own settings next, which may write.
if "LITEFS_DEPLOYED" in os.environ:
    pausing.pause_at_connections()
    _release = Path(os.environ.get("LITEFS_STATIC_ROOT", "")).parent
    if os.path.exists(_release / layout.READ_ONLY):
        read_only.watch_machine(_release, here.STATE)


def configure_machine(settings: dict[str, Any], *, databases: Mapping[str, str], uploads: str | None = None) -> None:
    """Change the `globals()` of a module that has the site's settings and LITEFS_DEPLOY.

    `databases` has the file name for each alias that LiteFS replicates. So a change of NAME in the site's own settings
    cannot leave the machines with an empty database.

    The machines share MEDIA_ROOT if the default storage is Django's own. With `uploads="directory"`, they also share
    it for another storage.
    """
    if uploads not in (None, "directory"):
        raise ImproperlyConfigured(
            f'Remove uploads="{uploads}" from the call of configure_machine(). Unless the site has a storage of its '
            "own, the next deploy then moves its uploads into a shared MEDIA_ROOT. Each URL stays valid."
        )
    deploy = settings["LITEFS_DEPLOY"]
    place = [deploy.get("SITE", layout.FIRST_SITE), deploy.get("PORT", layout.NODE_PORTS[0])]
    # litefs_deploy names an invalid value, once the settings have loaded.
    site = SiteLayout(*place) if isinstance(place[1], int) else SiteLayout()
    configure_node(settings, databases, shares_media=uploads == "directory" or _has_django_storage(settings))
    settings |= HTTPS | {
        "SECRET_KEY": os.environ["SECRET_KEY"],
        "ALLOWED_HOSTS": deploy["DOMAINS"],
        "STATIC_ROOT": like(settings.get("STATIC_ROOT"), os.environ["LITEFS_STATIC_ROOT"]),
        layout.SETTINGS_VERSION: 2,
        layout.SETTINGS_PLACE: place,
    }
    litefs = settings["LITEFS"]
    litefs.setdefault("DRAIN_TIME", 2)
    litefs |= {
        "BIND_ADDRESS": "0.0.0.0",
        "NODES": {
            name: {
                "ADDRESS": f"{name}{site.HOST_SUFFIX}",
                "URL": f"https://{site.proxy_address(name)}",
                "RELAY_PORT": site.RELAY_PORT,
                "WITNESS": name in deploy.get("WITNESSES", ()),
            }
            for name in deploy["MACHINES"]
        },
        "MOUNT_PATH": f"{site.STATE}/databases",
        "DATA_PATH": f"{site.STATE}/litefs",
        "RUN_PATH": str(site.LITEFS_RUN),
        "ALERTS": _alerts(litefs.get("ALERTS") or {}),
    }
    # A machine that has missed a deploy must not become the primary. templates/start sets the variable.
    own = litefs.get("LITEFS_YML", {})
    lease = {**own.get("lease", {}), "candidate": "LITEFS_OUTDATED" not in os.environ}
    litefs["LITEFS_YML"] = {**own, "lease": lease}


def configure_node(settings: dict[str, Any], databases: Mapping[str, str], *, shares_media: bool) -> None:
    """Make the changes that the machines and the local cluster share. The site's own objects stay as they are."""
    settings["DEBUG"] = False
    settings["DATABASES"] = dict(settings.get("DATABASES", {}))
    for alias, name in databases.items():
        settings["DATABASES"][alias] = _as_replicated(settings["DATABASES"].get(alias, {}), name)
    middleware = list(settings.get("MIDDLEWARE", ()))
    settings["MIDDLEWARE"] = middleware if MIDDLEWARE in middleware else [MIDDLEWARE, *middleware]
    _install(settings, "litefs_django")
    _move_file_sessions(settings)
    litefs = {key: value for key, value in settings.get("LITEFS", {}).items() if key not in OF_THE_NODES}
    settings["LITEFS"] = litefs | {
        "LEADER_ELECTION": "raft",
        "NODE": os.environ["NODE"],
        "SECRET": os.environ["LITEFS_SECRET"],
    }
    settings["STORAGES"] = {**global_settings.STORAGES, **settings.get("STORAGES", {})}
    if shares_media and not settings.get("MEDIA_ROOT"):
        settings["MEDIA_ROOT"] = os.path.abspath(_DEFAULT_MEDIA_ROOT)
    share_directories(settings, media_root=shares_media)


def _move_file_sessions(settings: dict[str, Any]) -> None:
    """Keep sessions in the database instead of files. A former primary would keep a session after its logout.

    An engine that extends Django's has code of its own, so it stays, and the review reports it (E112).
    """
    if settings.get("SESSION_ENGINE") != f"{_SESSIONS_APP}.backends.file":
        return
    if not _is_installed(settings, _SESSIONS_APP):
        labels = {entry.partition(".apps.")[0].rpartition(".")[2] for entry in settings["INSTALLED_APPS"]}
        if "sessions" in labels:  # Django would refuse a second app with this label
            return
        _install(settings, _SESSIONS_APP)  # for the table
    settings["SESSION_ENGINE"] = f"{_SESSIONS_APP}.backends.db"


def _as_replicated(database: Mapping[str, Any], name: str) -> dict[str, Any]:
    """Return a copy of an entry of DATABASES that uses the file `name` on LiteFS.

    NAME gets its directory when Django loads the app (db/real_names.py), after other settings have extended these.
    """
    replicated = {**database, "NAME": like(database.get("NAME"), name), "ENGINE": ENGINE}
    if not any(kind in database.get("ENGINE", "") for kind in ("sqlite", "spatialite")):
        replicated["OPTIONS"] = {}  # those of a database server
    return replicated


def like(original: object, path: str) -> str | Path:
    """Return the path with the type of the setting that it replaces, because the site's code may rely on that."""
    return Path(path) if isinstance(original, Path) else path


def share_directories(settings: dict[str, Any], *, media_root: bool = False) -> None:
    """Let the nodes mount LITEFS_DEPLOY["SHARED_DIRECTORIES"], and MEDIA_ROOT if `media_root` is True.

    A hint adds this call to a settings file whose default storage keeps its files in MEDIA_ROOT.
    """
    settings["LITEFS_SHARES_MEDIA_ROOT"] = media_root
    middleware = [name for name in settings.get("MIDDLEWARE", ()) if name != _SHARED_STATIC]
    if MIDDLEWARE in middleware:
        middleware.insert(middleware.index(MIDDLEWARE) + 1, _SHARED_STATIC)
        settings["MIDDLEWARE"] = middleware
    settings["LITEFS"]["SHARED_DIRECTORIES"] = _SharedDirectories(settings)
    if media_root:
        _serve_uploads(settings)


def shared_directories(settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the path of each shared directory by its name. A relative path begins beside manage.py."""
    listed = settings.get("LITEFS_DEPLOY", {}).get("SHARED_DIRECTORIES", ())
    paths = {os.path.normpath(path): path for path in listed if isinstance(path, str)}
    if settings.get("LITEFS_SHARES_MEDIA_ROOT"):
        paths[MEDIA] = os.fspath(settings["MEDIA_ROOT"])
    return paths


class _SharedDirectories(Mapping[str, str]):
    """The value of LITEFS["SHARED_DIRECTORIES"]: the absolute path of each shared directory, by its name.

    It reads the settings at each use, because the owner's own lines follow the call of `configure_machine`.
    """

    def __init__(self, settings: Mapping[str, Any]) -> None:
        self._settings = settings

    def __getitem__(self, name: str) -> str:
        return os.path.abspath(shared_directories(self._settings)[name])

    def __iter__(self) -> Iterator[str]:
        return iter(shared_directories(self._settings))

    def __len__(self) -> int:
        return len(shared_directories(self._settings))


def _has_django_storage(settings: Mapping[str, Any]) -> bool:
    """Return True if the default storage is Django's FileSystemStorage itself."""
    default = global_settings.STORAGES["default"]
    return bool(settings.get("STORAGES", {}).get("default", default)["BACKEND"] == default["BACKEND"])


def _serve_uploads(settings: dict[str, Any]) -> None:
    """Serve the shared MEDIA_ROOT, and give Django's own storage signed URLs."""
    if _has_django_storage(settings):
        _replace_storage(settings)
    _install(settings, "litefs_django.files")
    if settings["ROOT_URLCONF"] != _URLCONF:
        settings |= {"SITE_URLCONF": settings["ROOT_URLCONF"], "ROOT_URLCONF": _URLCONF}


def _replace_storage(settings: dict[str, Any]) -> None:
    """Replace the default storage by one of this app, also for the packages that would bypass it."""
    storages = {**global_settings.STORAGES, **settings.get("STORAGES", {})}
    storages["default"] = {**storages["default"], "BACKEND": SHARED_STORAGE}
    settings["STORAGES"] = storages
    if _is_installed(settings, "wagtail.documents"):
        settings["WAGTAILDOCS_SERVE_METHOD"] = "serve_view"  # checks each visitor's permission
    has_own_place = settings.get("THUMBNAIL_MEDIA_ROOT")
    if _is_installed(settings, "easy_thumbnails") and not has_own_place:  # it does not use the default storage
        storages.setdefault("easy_thumbnails", {"BACKEND": SHARED_STORAGE})


def _alerts(own: Mapping[str, Any]) -> dict[str, Any]:
    """Return LITEFS["ALERTS"] with the URLs of the environment file. They are there because they are secrets."""
    alerts = {"MAIL_ADMINS": False, "URLS": [], **own}
    words = os.environ.get("LITEFS_ALERT_URLS", "").split()
    urls = [word.lstrip(",;") for word in words if word.strip(",;")]
    if urls:
        alerts["URLS"] = list(dict.fromkeys([*alerts["URLS"], *urls]))
    if url := os.environ.get("LITEFS_HEARTBEAT_URL"):
        alerts["HEARTBEAT_URL"] = url
    return alerts


def _install(settings: dict[str, Any], app: str) -> None:
    apps = list(settings.get("INSTALLED_APPS", ()))
    if not _is_installed(settings, app):
        apps.append(app)
    settings["INSTALLED_APPS"] = apps


def _is_installed(settings: Mapping[str, Any], app: str) -> bool:
    return app in {entry.partition(".apps.")[0] for entry in settings.get("INSTALLED_APPS", ())}
