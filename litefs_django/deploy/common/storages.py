"""The site's storages on the disk, by the settings of this process."""

from pathlib import Path

from litefs_django.checks.storages import disk_storages
from litefs_django.deploy.errors import DeployError


def storage_directories(*, with_thumbnails: bool = False) -> dict[str, Path]:
    """Return the directory of each storage, by the setting or the field that uses it. Raise DeployError."""
    try:
        found = disk_storages(with_thumbnails=with_thumbnails)
        return {place: Path(storage.location) for place, storage in found.items()}
    except Exception as error:  # a lazy storage runs the site's code only now
        raise DeployError(
            f"A storage for the site's files cannot be created with its present settings ({error!r})."
        ) from error
