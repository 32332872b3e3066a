"""The configuration of alerts that `manage.py litefs_run` passes to the supervisor."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from litefs_django.conf.settings import LiteFSSettings
from litefs_django.system.json_records import ConfigFile

MESSAGES = "LITEFS_ALERT_MESSAGES"  # the environment variable with the subject and body for each channel, as JSON

_NAME = "alerts-config.json"


@dataclass(frozen=True, slots=True)
class WatchConfig(ConfigFile):
    """The settings for the rules of health, without secrets, and the `command` that sends the `MESSAGES`."""

    settings: LiteFSSettings
    command: Sequence[str]
    channels: Sequence[str]
    heartbeat_url: str | None = field(repr=False)


def write_config(settings: LiteFSSettings, command: Sequence[str]) -> None:
    """Write the file, readable only for its owner. Remove it if alerts are off."""
    path = settings.run_path / _NAME
    alerts = settings.alerts
    if alerts is None or not (alerts.channels or alerts.heartbeat_url):
        path.unlink(missing_ok=True)
        return
    WatchConfig(settings.without_secrets(), command, list(alerts.channels), alerts.heartbeat_url).write(path)


def read_config(run_path: Path) -> WatchConfig | None:
    """Return the configuration; None if alerts are off."""
    try:
        return WatchConfig.read(run_path / _NAME)
    except FileNotFoundError:
        return None
