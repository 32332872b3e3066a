"""The backup in Azurite, Microsoft's emulator of Azure's storage."""

import base64
import hmac
import os
import subprocess
from collections.abc import Iterator
from contextlib import closing, suppress
from email.utils import formatdate
from http.client import HTTPConnection
from pathlib import Path

import pytest

from litefs_django.backup import owner
from litefs_django.backup.store import BackupStore, database_url
from tests.support.machine import built_once, conda_package, free_ports, wait_until
from tests.unit.backup.scenario import check, play

VERSION = "3.37.0"
ACCOUNT, KEY = "tests", base64.b64encode(b"of the tests").decode()


def azurite() -> list[Path]:
    """Return the command. Azurite needs a newer Node.js than Debian's."""
    programs = conda_package("nodejs=22")

    def install(directory: Path) -> None:
        command: list[str | Path] = [
            programs / "npm",
            "install",
            "--ignore-scripts",
            "--no-audit",
            "--prefix",
            directory,
            f"azurite@{VERSION}",
        ]
        subprocess.run(command, env={**os.environ, "PATH": f"{programs}:{os.environ['PATH']}"}, check=True)

    return [programs / "node", built_once(f"azurite-{VERSION}", install) / "node_modules/.bin/azurite-blob"]


def create_container(port: int) -> bool:
    headers = {"x-ms-date": formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
    signed = "PUT" + "\n" * 12 + "".join(f"{name}:{value}\n" for name, value in headers.items())
    signed += f"/{ACCOUNT}/{ACCOUNT}/backups\nrestype:container"
    signature = base64.b64encode(hmac.digest(base64.b64decode(KEY), signed.encode(), "sha256")).decode()
    with suppress(ConnectionError), closing(HTTPConnection("127.0.0.1", port, timeout=10)) as connection:
        headers["Authorization"] = f"SharedKey {ACCOUNT}:{signature}"
        connection.request("PUT", f"/{ACCOUNT}/backups?restype=container", headers=headers)
        with connection.getresponse() as response:
            assert response.status == 201, response.read()
        return True
    return False


@pytest.fixture
def azure_url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", ACCOUNT)
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", KEY)
    (port,) = free_ports(1)
    options = ["--blobHost=127.0.0.1", f"--blobPort={port}", "--inMemoryPersistence", "--disableTelemetry", "--silent"]
    environment = {**os.environ, "AZURITE_ACCOUNTS": f"{ACCOUNT}:{KEY}"}
    with subprocess.Popen([*azurite(), *options], cwd=tmp_path, env=environment) as server:
        try:
            wait_until(lambda: create_container(port), "Azurite answers")
            yield f"az://backups/site?endpoint=http://127.0.0.1:{port}/{ACCOUNT}"
        finally:
            server.kill()


def test_all_operations(azure_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(owner, "WRITE_INTERVAL", 0.0)
    (finding,) = check(azure_url)
    assert finding.level == "ok", finding
    play(BackupStore(database_url(azure_url, "my db")), tmp_path)
