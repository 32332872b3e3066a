"""The configuration of alerts that `manage.py litefs_run` passes to the supervisor."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django._litefs.system.atomic_file import write_atomically
from litefs_django._litefs.system.json_records import from_json

MESSAGES = "LITEFS_ALERT_MESSAGES"  # the environment variable with the subject and body for each channel, as JSON

_NAME = "alerts-config.json"


@dataclass(frozen=True, slots=True)
class WatchConfig:
    """`settings` are for the rules of health, and lack the secrets. `command` sends the `MESSAGES`."""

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
    public = replace(settings, secrets=(), alerts=None, consul=None, metrics=None, litefs_yml={})
    config = WatchConfig(public, command, list(alerts.channels), alerts.heartbeat_url)
    write_atomically(path, json.dumps(asdict(config), default=str))


def read_config(run_path: Path) -> WatchConfig | None:
    """Return None if alerts are off."""
    try:
        return from_json(WatchConfig, json.loads((run_path / _NAME).read_bytes()))
    except FileNotFoundError:
        return None
