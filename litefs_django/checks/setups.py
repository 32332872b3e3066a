"""Reads from the settings how a site's nodes run, and which directories they share."""

import os
from collections.abc import Mapping
from enum import Enum, auto
from pathlib import Path
from typing import Any

from django.conf import settings

from litefs_django.checks.base import own_litefs_settings
from litefs_django.conf import media_root, site_conf
from litefs_django.conf.directories import is_in_any
from litefs_django.conf.media_root import SHARES_MEDIA_ROOT


class Setup(Enum):
    """A way to run the nodes. The fix for one way can break a site that uses another."""

    BEFORE_DEPLOY = auto()  # settings for development, which litefs_deploy extends
    DEPLOYED = auto()  # the settings of the machines, or of litefs_local's nodes
    BY_HAND = auto()  # the owner runs litefs_run
    OWN_LITEFS = auto()  # the owner runs LiteFS, without litefs_run

    @property
    def uses_deploy(self) -> bool:
        return self in (Setup.BEFORE_DEPLOY, Setup.DEPLOYED)


def current_setup() -> Setup:
    """Return the set-up that the settings describe, even if LiteFS is disabled."""
    litefs = nodes_litefs()
    if hasattr(settings, SHARES_MEDIA_ROOT) or "MACHINES" in getattr(settings, "LITEFS_DEPLOY", ()):
        return Setup.DEPLOYED
    if "NODES" in litefs:
        return Setup.BY_HAND
    has_unlisted_nodes = litefs.get("PRIMARY_URL") or litefs.get("FORWARDING", "forward") != "forward"
    if has_unlisted_nodes or own_litefs_settings() or site_conf.unguarded_files():
        return Setup.OWN_LITEFS
    return Setup.BY_HAND if site_conf.databases() else Setup.BEFORE_DEPLOY


def nodes_litefs() -> Mapping[str, Any]:
    """Return the setting LITEFS. A deploy's checks run with LiteFS disabled, and keep it under another name."""
    return getattr(settings, "ONLINE_LITEFS", None) or getattr(settings, "LITEFS", {})


def is_shared(path: str | Path) -> bool:
    """Return True for a path in a shared directory."""
    return is_in_any(Path(os.path.abspath(path)), media_root.listed_paths(media_root.with_default(nodes_litefs())))


def uploads_directory() -> Path | None:
    """Return MEDIA_ROOT if these settings are those of a deployed site or a local node that shares it."""
    return Path(os.path.abspath(settings.MEDIA_ROOT)) if getattr(settings, SHARES_MEDIA_ROOT, False) else None


def has_reads() -> bool:
    """Return True if LITEFS["READS"] lets replicas run views. Otherwise, all views share one machine."""
    return bool(nodes_litefs().get("READS"))
