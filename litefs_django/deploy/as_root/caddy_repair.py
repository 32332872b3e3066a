"""Removes the files with which Caddy would not start after a power cut (DESIGN.md, "Power cuts").

It runs before each start of Caddy, as its user, with the machine's Python: caddy_repair.py STORAGE
"""

from __future__ import annotations

import ssl
import sys
from pathlib import Path


def repair(storage: Path) -> None:
    for certificate in [*storage.glob("certificates/*/*/*.crt"), *storage.glob("pki/authorities/*/*.crt")]:
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(certificate, certificate.with_suffix(".key"))
        except (FileNotFoundError, ssl.SSLError):
            certificate.unlink()
            sys.stdout.write(f"Removed {certificate}: it does not match its key.\n")


if __name__ == "__main__":
    repair(Path(sys.argv[1]))
