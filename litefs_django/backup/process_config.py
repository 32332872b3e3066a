"""Configuration of the backup process, which the supervisor passes in a file."""

from dataclasses import dataclass
from pathlib import Path

from litefs_django.system.json_records import ConfigFile


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupConfig(ConfigFile):
    """Configuration of one node's backup process.

    - `url`, `keep`: BACKUP and BACKUP_KEEP (in seconds)
    - `litefs_url`: URL of this node's LiteFS
    - `has_peers`: True if other nodes can become the primary
    """

    name: str
    url: str
    keep: float
    databases: tuple[str, ...]
    mount_path: Path
    data_path: Path
    run_path: Path
    litefs_url: str
    has_peers: bool = True
