"""The site as the machines will run it."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from litefs_django.conf.settings import LiteFSSettings
from litefs_django.deploy.common.configuration import DeploySettings

# Each hour of each day. With a zone, systemd would skip the hour that is repeated in autumn.
_ALL_DAY = re.compile(r"minutely|hourly|(\*-\*-\* +)?\*:\S+", re.IGNORECASE)
# Bytes, without the processes that load the site. tests/system/deploy/test_neighbours.py compares them with real nodes.
_NODE_MEMORY = 170 * 10**6
_WITNESS_MEMORY = 80 * 10**6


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
    has_outside_uploads: bool = False  # the default storage is neither on the disk nor in the database, like S3
    has_alerts: bool = False
    time_zone: str = ""
    process_size: int = 0  # the bytes of a process that has loaded the site
    shared: Mapping[str, str] = field(default_factory=dict)  # the path in the deployed directory, by name


@dataclass(frozen=True, kw_only=True)
class Site(SiteSettings):
    """The settings of a site, together with its place on this computer and the options of its deploy."""

    project: Path  # the directory of manage.py
    deploy: DeploySettings
    environment: Mapping[str, str]  # the site's own variables
    import_paths: Sequence[str]  # relative to the deployed directory
    missing_workers: Sequence[str] = ()  # the commands that the site's queues need, and WORKERS lacks

    def memory(self, node: str, cores: int) -> int:
        """Return the bytes that this node needs on a machine with so many cores. Any node may become the primary."""
        if node in self.deploy.witnesses:
            return _WITNESS_MEMORY
        if self.deploy.memory:
            return self.deploy.memory * 10**6
        named = self.environment.get("WEB_CONCURRENCY", "")
        servers = int(named) if named.isdecimal() else min(cores or 1, 4)  # as in gunicorn.conf.py-tpl
        return _NODE_MEMORY + self.process_size * (servers + len(self.deploy.workers))

    @property
    def schedule(self) -> dict[str, str]:
        """The time of each scheduled command, with `time_zone` if it needs one."""
        return {command: in_zone(when, self.time_zone) for command, when in self.deploy.schedule.items()}


def needed_extras(litefs: LiteFSSettings) -> list[str]:
    """Return the extras of this package that the machines need for these settings."""
    extras = {"backup": litefs.backup, "prometheus": litefs.metrics, "alerts": litefs.alerts and litefs.alerts.urls}
    return [name for name, is_used in extras.items() if is_used]


def has_alerts(litefs: LiteFSSettings) -> bool:
    alerts = litefs.alerts
    return bool(alerts and (alerts.mail_admins or alerts.urls or alerts.heartbeat_url))


def _lacks_zone(when: str) -> bool:
    """Return True if the time depends on the zone of the machine."""
    when = when.strip()
    _, _, last_word = when.rpartition(" ")
    return not _is_zone(last_word) and not _ALL_DAY.fullmatch(when)


def _is_zone(word: str) -> bool:
    if word.upper() == "UTC":
        return True
    try:
        ZoneInfo(word)
    except ZoneInfoNotFoundError, ValueError, OSError:
        return False
    return True


def in_zone(when: str, zone: str) -> str:
    """Add the zone, if there is one, to a time that needs it."""
    return f"{when.strip()} {zone}" if zone and _lacks_zone(when) else when
