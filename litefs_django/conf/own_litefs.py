"""A site's own LiteFS: one that runs with the site's litefs.yml, not under litefs_run. Its nodes are not listed."""

import os
import sys
from pathlib import Path

from litefs_django.conf import validators
from litefs_django.conf.directories import real_mount_path
from litefs_django.conf.settings import LiteFSSettings, Node
from litefs_django.ipc import node_file
from litefs_django.ipc.supervised import is_supervised
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.system import errors
from litefs_django.system.mount_table import is_mounted

ONLY_THIS_NODE = "The settings do not list the other nodes, so only this one was checked."
RUN_PATH_HINT = 'Set LITEFS["RUN_PATH"] to a local directory of your server\'s user, and run all commands as that user.'
SETUP_HINT = (
    "Set the database's ENGINE to 'litefs_django.db.backends.sqlite3', put LiteFSMiddleware first in MIDDLEWARE, "
    "and set LITEFS. See 'Add the app to your own LiteFS' in the documentation."
)


def is_own_litefs(settings: LiteFSSettings) -> bool:
    """Return True if there is no sign of litefs_run, and either the settings or a mount show another LiteFS."""
    if is_supervised() or settings.cluster.is_listed:
        return False
    if settings.cluster.primary_url is not None:
        return True
    if sys.platform != "linux" or os.path.exists(settings.run_path / node_file.NAME):
        return False
    if settings.has_other_nodes:
        return True
    # Another user's litefs_run keeps its files private.
    is_hidden = not os.access(_nearest_existing(settings.run_path), os.X_OK)
    return not is_hidden and is_mounted(real_mount_path(settings.mount_path))


class OwnMount(LiteFSMount):
    """The mount of a site's own LiteFS. Its hints refer to litefs.yml."""

    access_hint = "Use the user that runs LiteFS, or set fuse.allow-other to true in litefs.yml."

    def missing_hint(self) -> str:
        return f'start your LiteFS, or set LITEFS["MOUNT_PATH"] to fuse.dir in litefs.yml. {errors.DEVELOPMENT_HINT}'


def mount_of(settings: LiteFSSettings) -> LiteFSMount:
    kind = OwnMount if is_own_litefs(settings) else LiteFSMount
    return kind(settings.mount_path, settings.run_path)


def run_path_problem(settings: LiteFSSettings) -> str:
    """Return a sentence if this user cannot create the locks that each write needs, otherwise ""."""
    path = settings.run_path
    existing = _nearest_existing(path)
    if os.path.isdir(existing) and os.access(existing, os.W_OK | os.X_OK):
        return ""
    return f'User {os.geteuid()} cannot write to LITEFS["RUN_PATH"], {str(path)!r}.'


def _nearest_existing(path: Path) -> Path:
    return next(parent for parent in (path, *path.parents) if os.path.lexists(parent))


def followed_name(settings: LiteFSSettings, mount: LiteFSMount) -> str | None:
    """Return the name of the node that this replica follows, or None. Raise MountError."""
    name = mount.primary_name()
    primary = settings.cluster.find_primary(name)
    return primary.name if primary else name


def missing_route(settings: LiteFSSettings, primary: Node) -> str:
    """Return the fix if this replica cannot send requests to this primary, otherwise ""."""
    if primary.name == settings.cluster.this_name:
        return "LiteFS reports the replica's own name. Set lease.hostname in litefs.yml to the primary's name."
    is_named = validators.is_node_name(primary.name)
    routes = {"forward": primary.url, "redirect": primary.public_url, "replay": is_named}
    if routes[settings.forwarding]:
        return ""
    if not is_named and settings.forwarding == "replay":
        return "Set lease.hostname in litefs.yml to the id of the primary's machine."
    if not is_named:
        return "Set LITEFS[\"PRIMARY_URL\"] to the URL of its server, without {name}, like 'http://primary:8000'."
    return "Set LITEFS[\"PRIMARY_URL\"] to the URL of its server, like 'http://{name}:8000'."
