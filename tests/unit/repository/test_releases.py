"""What running processes of an earlier release need from this one while it is installed, without LiteFS.

The formats of single files and messages are pinned beside their other tests (`test_format_has_not_changed`).
tests/faults/test_releases.py has whole nodes.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from litefs_django._litefs import unfinished_requests
from litefs_django._litefs.election.process_config import LeaseProcessConfig, LeaseProcessOptions
from litefs_django._litefs.peers.certificates import issue
from litefs_django._litefs.raft import in_sync_tracker, raft_file
from litefs_django._litefs.replication import unreplicated, unreplicated_saver
from litefs_django._litefs.start import launch
from litefs_django._litefs.supervisor.processes import on_primary
from litefs_django._litefs.synchronous import spool
from litefs_django._litefs.system import file_lock, readers_file
from litefs_django._litefs.system.node_file import NodeFileWriter
from tests.released import RELEASES, unpack
from tests.support.machine import ROOT, SECRET, CleanedUp, free_ports, wait_until
from tests.support.variants import accepted_releases


class LeaseProcess(CleanedUp):
    """The lease process of a node without LiteFS, with the release in the directory `release`.

    Its configuration is always written by this release, as after an upgrade that was taken back.
    """

    def __init__(self, name: str, release: Path, relays: dict[str, str], directory: Path) -> None:
        self.directory = directory / name
        self.directory.mkdir()
        self._release = release
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.node_file = NodeFileWriter(self.directory)
        LeaseProcessConfig(
            name=name,
            nodes=relays,
            urls={},
            identity=issue(name, (SECRET,)),
            ttl=30.0,  # requests may take long on a busy machine
            directory=self.directory / "raft",
            data_path=self.directory,
            is_bootstrap=False,
            listener=self._listener.fileno(),
            key="litefs",
            litefs_url=None,
            run_path=self.directory,
        ).write(self.directory / "lease.json")
        LeaseProcessOptions().write(self.directory / "options.json")

    def start(self) -> None:
        # The command of start/launch.py in the last release.
        files = [str(self.directory / name) for name in ("lease.json", "options.json")]
        command = [sys.executable, "-P", "-m", "litefs_django._litefs.election", *files, "False"]
        environment = {**os.environ, "PYTHONPATH": str(self._release)}
        self._process = subprocess.Popen(command, env=environment, pass_fds=[self._listener.fileno()])

    def clean_up(self) -> None:
        self._process.kill()
        self._process.wait()
        self._listener.close()
        self.node_file.close()

    def request(self, method: str, path: str, body: str | None = None) -> Any:
        """Return the response as LiteFS or the supervisor reads it; None after an error."""
        assert self._process.poll() is None, "it has ended"
        host, port = self._listener.getsockname()
        with closing(HTTPConnection(host, port, timeout=20)) as connection:
            connection.request(method, path, body)
            response = connection.getresponse()
            content = response.read()
            return json.loads(content) if response.status == 200 else None

    def status(self) -> dict[str, Any]:
        status: dict[str, Any] = self.request("GET", "/litefs_django/status")
        return status


@pytest.mark.slow
@accepted_releases
def test_lease_processes_of_two_releases(tmp_path: Path, release: str) -> None:
    names = ("web1", "web2")
    relays = {name: f"127.0.0.1:{port}" for name, port in zip(names, free_ports(2), strict=True)}
    released = unpack(release, tmp_path / "released")
    with LeaseProcess("web1", released, relays, tmp_path) as old, LeaseProcess("web2", ROOT, relays, tmp_path) as new:

        def wait_for_holder(name: str | None) -> None:
            def agree() -> bool:
                leases = [process.status()["state"]["lease"] for process in (old, new)]
                return all((lease and lease["node"]) == name for lease in leases)

            wait_until(agree, f"both nodes see that {name} holds the lease")

        wait_until(lambda: old.status()["leader"] and new.status()["leader"], "both have a leader")
        assert new.request("PUT", "/v1/kv/litefs/clusterid", "LFSC1")
        wait_until(lambda: old.request("GET", "/v1/kv/litefs/clusterid"), "it is replicated")
        assert old.request("PUT", "/v1/kv/litefs?acquire=session", "{}")
        wait_for_holder("web1")
        assert old.node_file.deadline
        # A handoff, a renewal and the release, all by the new process.
        assert new.request("PUT", "/v1/kv/litefs?acquire=session", "{}")
        wait_for_holder("web2")
        assert new.request("PUT", "/v1/session/renew/session")
        assert old.status().keys() <= new.status().keys()
        wait_until(lambda: old.status()["state"].items() <= new.status()["state"].items(), "the states are equal")
        assert new.request("PUT", "/litefs_django/left?until=9000000000000000000")
        wait_for_holder(None)
        removal = "/litefs_django/members?remove=web1"
        wait_until(lambda: "done" in new.request("PUT", removal), "web1 is removed")


def test_each_archive_is_listed() -> None:
    archives = (ROOT / "tests/released").glob("*.tar.xz")
    assert {path.name.removesuffix(".tar.xz") for path in archives} == set(RELEASES)


@accepted_releases
def test_a_release_deploys_the_packages_that_it_needs(tmp_path: Path, release: str) -> None:
    """Otherwise, its nodes refuse to start in tests/system/deploy."""
    code = """
import io, zipfile
from litefs_django._litefs.install import extras
from litefs_django.deploy.packing.own_package import make_wheel
wheel = zipfile.ZipFile(io.BytesIO(make_wheel()))
(fields,) = [wheel.read(name).decode() for name in wheel.namelist() if name.endswith("/METADATA")]
for extra, names in extras._EXTRAS.items():
    for name in names:
        assert f'{extras.REQUIREMENTS[name]}; extra == "{extra}"' in fields, name
"""
    command = [sys.executable, "-c", code]
    ended = subprocess.run(command, cwd=unpack(release, tmp_path), capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr


def test_helper_of_a_running_node() -> None:
    """Its `fusermount3` starts this file."""
    helper = ROOT / "litefs_django" / "_litefs" / "install" / "fusermount.py"
    ended = subprocess.run([sys.executable, "-I", "-S", helper, "a", "b"], capture_output=True, text=True, check=False)
    assert ended.stderr == "fusermount3: expected one directory, got ['a', 'b']\n"


# A worker that has started. It imports its arguments after the installation.
WORKER = """
import importlib, os, pkgutil, sys
import django
django.setup()
import litefs_django.forwarding.flow_runner
assert litefs_django.__file__.startswith(os.getcwd()), litefs_django.__file__
os.replace("next", "current")
importlib.invalidate_caches()
for name in sys.argv[1:]:
    pkgutil.resolve_name(f"litefs_django.{name}")
"""

# The new modules get the old ones' objects. No node runs, so the primary's answer is made up.
CALLS = """
from litefs_django._litefs.health import supervisor_status
from litefs_django.monitoring.node_metrics import render
answer = {"role": "primary", "uptime": 99, "backup": {}, "positions": {"added": "0000000000000001/8000000000000001"}}
supervisor_status.ask = lambda *arguments, **options: answer
settings = litefs_django.conf.get_settings()
assert "backup-fails" in [problem.id for problem in litefs_django.cluster_status().problems]
assert b"litefs_django_healthy 0" in render(settings)
"""

# What a worker imports only when it first needs it.
LATE_IMPORTS = (
    "_litefs.config.generate:ConfigGenerator.local_url",
    "_litefs.diagnosis.status:NodeStatus",
    "_litefs.diagnosis.status:cluster_status",
    "_litefs.peers.certificates:issue",
    "_litefs.peers.litefs_api:LiteFSClient",
    "_litefs.supervisor.primary_change:HOW_TO_CHANGE_FIXED_PRIMARY",
    "_litefs.unfinished_requests:add",
    "_litefs.unfinished_requests:remove",
    "monitoring.node_metrics:render",
)


@accepted_releases
def test_late_imports_of_the_application(tmp_path: Path, release: str) -> None:
    """Until they are reloaded, workers of an earlier release load modules of this one beside their own."""
    (tmp_path / "current").symlink_to(unpack(release, tmp_path / "released"))
    (tmp_path / "next").symlink_to(ROOT)
    alone = {
        "NODES": {"node1": {"ADDRESS": "127.0.0.1"}},
        "HTTP_PORT": free_ports(1)[0],
        "BACKUP": "file:///nonexistent/b",
    }
    (tmp_path / "first_settings.py").write_text(
        f"from tests.unit.settings import *\nINSTALLED_APPS.remove('litefs_django.files')\nLITEFS.update({alone})"
    )
    environment = {
        **{name: value for name, value in os.environ.items() if name != "COVERAGE_PROCESS_START"},
        "DJANGO_SETTINGS_MODULE": "first_settings",
        "PYTHONPATH": os.pathsep.join(map(str, [tmp_path / "current", ROOT, tmp_path])),
    }
    command = [sys.executable, "-P", "-c", WORKER + CALLS, *LATE_IMPORTS]
    ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr


def test_names_of_shared_files(tmp_path: Path) -> None:
    """Processes of both releases use the same locks, and find what the others have stored."""
    locks = file_lock.writer_lock_path, file_lock.commit_lock_path, file_lock.migration_lock_path
    assert [lock(tmp_path, "db").name for lock in locks] == ["db.writer_lock", "db.commit_lock", "db.migration_lock"]
    assert unfinished_requests.NAME == "unfinished_requests"
    assert on_primary._LOCK == "on_primary_lock"
    assert (launch.SUPERVISOR_CONFIG, raft_file.RAFT_DIRECTORY) == ("node.json", "raft")
    assert (raft_file.NAME, in_sync_tracker.NAME) == ("raft.json", "in_sync.json")
    saver = unreplicated_saver
    assert (saver.OWN_START, saver.FOLLOWED, raft_file.INCOMPLETE) == ("own_start.json", "followed.json", "incomplete")
    assert (spool.NAME, readers_file.NAME) == ("spool", "readers")
    assert unreplicated.DIRECTORY == "unreplicated"
