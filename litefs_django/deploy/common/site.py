"""The site as the machines will run it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.common.schedule import in_zone


@dataclass(frozen=True, kw_only=True)
class SiteSettings:
    """The values that a deploy takes from the site's settings, as the machines will load them."""

    node_settings: Mapping[str, str]  # those that only a restart of litefs_run changes
    run_path: str
    stop_timeout: int  # seconds
    extras: Sequence[str]  # of this package
    application: str  # the dotted path of the WSGI or ASGI application
    is_asgi: bool
    static_prefix: str  # STATIC_URL, or "" if Caddy cannot serve it
    stores_uploads: bool  # the default storage is in the database
    media_root: str  # relative to the deployed directory, or "" if it is not in there
    not_uploads: Sequence[str]  # the prefixes of other storages in it, whose files may be private and are not imported
    readers: Sequence[str] = ()  # the nodes that never become the primary
    has_database_cache: bool = False
    has_alerts: bool = False
    time_zone: str = ""
    shared: Mapping[str, str] = field(default_factory=dict)  # the path in the deployed directory, by name


@dataclass(frozen=True, kw_only=True)
class Site(SiteSettings):
    """The settings of a site, together with its place on this computer and the options of its deploy."""

    project: Path  # the directory of manage.py
    deploy: DeploySettings
    environment: Mapping[str, str]  # the site's own variables
    import_paths: Sequence[str]  # relative to the deployed directory
    missing_workers: Sequence[str] = ()  # the commands that the site's queues need, and WORKERS lacks

    @property
    def schedule(self) -> dict[str, str]:
        """The time of each scheduled command, with `time_zone` if it needs one."""
        return {command: in_zone(when, self.time_zone) for command, when in self.deploy.schedule.items()}
