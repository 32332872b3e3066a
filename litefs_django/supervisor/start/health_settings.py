"""The settings with which the node has started, for a process that judges the cluster without loading Django."""

import json
from dataclasses import asdict
from pathlib import Path

from litefs_django.conf.settings import LiteFSSettings
from litefs_django.system.atomic_file import write_atomically
from litefs_django.system.json_records import from_json

_NAME = "health-settings.json"


def write(settings: LiteFSSettings) -> None:
    """Write the file without SECRET and the tokens, readable only for its owner."""
    write_atomically(settings.run_path / _NAME, json.dumps(asdict(settings.without_secrets()), default=str))


def read(run_path: Path) -> LiteFSSettings:
    return from_json(LiteFSSettings, json.loads((run_path / _NAME).read_bytes()))
