"""Derives the files.json that a release of machine format 3 lacks. The upgrade stores it, once."""

from __future__ import annotations

import tarfile
from contextlib import suppress
from pathlib import Path

from litefs_django.deploy.on_machine.site_files.moving import digest, stream_digest
from litefs_django.deploy.on_machine.site_files.places import InstalledRelease


def derive_list(release: InstalledRelease) -> dict[str, str]:
    """Return the digests of the files after BUILD. The archive lacks those of BUILD, so only their times show them."""
    built = {name: digest(path) for name, path in release.files() if _dates_from_installation(release, path)}
    return _digests_in(release.path / "archive.tar.gz") | built


def _digests_in(archive: Path) -> dict[str, str]:
    digests = {}
    # After an error, the remaining files count as the site's, so that none of them is deleted.
    with suppress(OSError, ValueError, EOFError, tarfile.TarError), tarfile.open(archive) as tar:
        for member in tar:
            if file := tar.extractfile(member):
                digests[member.name] = stream_digest(file)
    return digests


def _dates_from_installation(release: InstalledRelease, path: Path) -> bool:
    """Return True if the file was last changed during the installation. Programs cannot set a ctime.

    Such a file is deleted with its release. So unlike unshared.py, which only warns, this rule never trusts the
    mtime alone: on a copied disk, the files of BUILD count as the site's, and are rescued.
    """
    try:
        began = (release.path / "archive.tar.gz").stat().st_mtime_ns
        ended = (release.path / "installed").stat().st_mtime_ns
        status = path.lstat()
    except FileNotFoundError:
        return False
    return began <= status.st_ctime_ns <= ended and status.st_mtime_ns <= ended
