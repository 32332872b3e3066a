"""Repairs Caddy's storage after a power cut, and keeps synced copies for that (DESIGN.md, "Power cuts").

It runs as Caddy's user, with the machine's Python, and imports only the standard library. It prints each repair.

    caddy_repair.py STORAGE [--starting]
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import shutil
import ssl
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_COPIES = "litefs-copies"
_WRITE_TIME = 1.0  # seconds in which a running Caddy finishes the files that it has begun
_PEM = re.compile(rb"(-----BEGIN [A-Z ]+-----[A-Za-z0-9+/=\s]+-----END [A-Z ]+-----\s*)+")
# The directories with keys, and the suffixes of the files that belong to each key. Messages name the first.
_KINDS = {
    "certificates/*/*": (".crt", ".key", ".json"),
    "acme/*/users/*": (".key", ".json"),
    "pki/authorities/*": (".crt", ".key"),
}

Group = list[Path]  # files in one directory that are only usable together, relative to the storage


def repair(storage: Path, *, is_starting: bool) -> None:
    """Replace damaged files by their copies, or else remove them. Unless it `is_starting`, Caddy may be writing."""
    copies = storage / _COPIES
    single_files = [*storage.glob("locks/*.lock"), *storage.glob("*.json")]
    groups = [*_groups(storage), *([path.relative_to(storage)] for path in single_files)]
    damaged = [group for group in groups if not _is_usable(storage, group)]
    if is_starting:
        # No Caddy runs, so each lock is stale.
        shutil.rmtree(storage / "locks", ignore_errors=True)
    elif damaged:
        time.sleep(_WRITE_TIME)
    for group in damaged:
        # Meanwhile, Caddy may have finished the files, or they may have been removed.
        if _is_usable(storage, group) or not _read(storage, group):
            continue
        if _is_usable(copies, group):
            _write(storage, _read(copies, group))
            sys.stdout.write(f"Restored {group[0]} from its copy: it or a related file was damaged.\n")
        else:
            _remove_issued(storage, group)
            _remove(storage, group)
            sys.stdout.write(f"Removed {group[0]}: it or a related file was damaged.\n")
    # Caddy 2.6 would register with the name of such a directory, "default", as its mail address.
    for account in list(storage.glob("acme/*/users/*")):
        if account.is_dir() and not any(account.glob("*.key")):
            shutil.rmtree(account)
            sys.stdout.write(f"Removed {account.relative_to(storage)}: it has no key.\n")


def update_copies(storage: Path) -> None:
    """Copy each usable group that has changed, and remove the copies of the groups that are gone."""
    copies = storage / _COPIES
    groups = list(_groups(storage))
    for group in list(_groups(copies)):
        if group not in groups:  # the owner may have removed a stolen key
            _remove(copies, group)
    for group in groups:
        contents = _read(storage, group)
        if contents == _read(copies, group) or not _is_usable(storage, group):
            continue
        if contents != _read(storage, group):
            # Caddy has written meanwhile, so the check may have seen other contents.
            continue
        # The originals reach the disk first, so that a power cut cannot damage them and their copies.
        for name in group:
            _sync(storage / name)
        _write(copies, contents)


def _groups(root: Path) -> Iterator[Group]:
    """Yield each group of which at least one file exists."""
    for pattern, suffixes in _KINDS.items():
        files = (path.relative_to(root) for path in root.glob(f"{pattern}/*") if path.suffix in suffixes)
        # Each group has a key. A name without its suffix would not do: that of a domain contains dots.
        for key in sorted({path.with_suffix(".key") for path in files}):
            yield [key.with_suffix(suffix) for suffix in suffixes]


def _is_usable(root: Path, group: Group) -> bool:
    """Return True if all files exist and are complete, and a certificate matches its key."""
    try:
        for name in group:
            content = (root / name).read_bytes()
            if name.suffix not in (".crt", ".key"):
                json.loads(content)
            elif not _PEM.fullmatch(content):
                return False
        for certificate in (root / name for name in group if name.suffix == ".crt"):
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(certificate, certificate.with_suffix(".key"))
    except (FileNotFoundError, ValueError, ssl.SSLError):
        return False
    return True


def _remove_issued(storage: Path, group: Group) -> None:
    """If this is the root of a local authority, remove what it has signed. Caddy would keep using that."""
    if any(name.match("pki/authorities/*/root.crt") for name in group):
        authority = group[0].parent.name
        shutil.rmtree(storage / "certificates" / authority, ignore_errors=True)
        _remove(storage, [name.with_stem("intermediate") for name in group])


def _remove(root: Path, group: Group) -> None:
    for name in group:
        (root / name).unlink(missing_ok=True)


def _read(root: Path, group: Group) -> dict[Path, bytes]:
    contents = {}
    for name in group:
        with suppress(FileNotFoundError):
            contents[name] = (root / name).read_bytes()
    return contents


def _write(root: Path, contents: dict[Path, bytes]) -> None:
    """Write in place. After an interruption, the source is still whole, and the next run writes again."""
    for name, content in contents.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        _sync(path)


def _sync(file: Path) -> None:
    for path in (file, file.parent):
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def main() -> None:
    storage = Path(sys.argv[1])
    try:
        directory = os.open(storage, os.O_RDONLY)
    except FileNotFoundError:  # Caddy has never run
        return
    os.umask(0o077)
    fcntl.flock(directory, fcntl.LOCK_EX)
    repair(storage, is_starting="--starting" in sys.argv)
    update_copies(storage)


if __name__ == "__main__":
    main()
