"""Reasons for which litefs_run refuses to start, with exit code 1 and without a mount."""

import os
import socket
from pathlib import Path

import pytest

from tests.cluster.run.starting import refusal
from tests.support.fixtures import MakeCluster
from tests.support.messages import IN_USE
from tests.support.node import Node

pytestmark = pytest.mark.slow


def test_mount_path_not_empty(node: Node) -> None:
    node.mount.mkdir(parents=True)
    (node.mount / "db.sqlite3").write_text("precious")
    assert f"LITEFS[\"MOUNT_PATH\"]: '{node.mount}' is not empty (db.sqlite3)" in refusal(node)
    assert (node.mount / "db.sqlite3").read_text() == "precious"


@pytest.mark.exhaustive
def test_mount_path_is_a_symbolic_link(node: Node) -> None:
    (node.directory / "elsewhere").mkdir(parents=True)
    node.mount.symlink_to(node.directory / "elsewhere")
    assert "is a symbolic link" in refusal(node)


def test_settings(node: Node) -> None:
    node.litefs["MOUNT_PTAH"] = "/x"
    node.litefs["PRIMARY"] = "node9"
    output = refusal(node)
    assert "Did you mean 'MOUNT_PATH'?" in output
    assert "'node9' is not in" in output


@pytest.mark.exhaustive
def test_system_checks(node: Node) -> None:
    node.django |= {"DATABASE": {"ENGINE": "django.db.backends.sqlite3", "NAME": str(node.directory / "db.sqlite3")}}
    node.django["MIDDLEWARE"] = [
        "django.middleware.common.CommonMiddleware",
        "litefs_django.middleware.LiteFSMiddleware",
    ]
    output = refusal(node, "--migrate")
    assert """(litefs_django.W001) DATABASES["default"]["ENGINE"]: 'django.db.backends.sqlite3' is not""" in output
    assert "(litefs_django.E032) MIDDLEWARE: " in output


@pytest.mark.exhaustive
def test_unknown_key_of_litefs_yml(node: Node) -> None:
    """LiteFS itself reports it."""
    node.litefs["LITEFS_YML"] = {"log": {"fromat": "json"}}
    assert "field fromat not found" in refusal(node)


@pytest.mark.exhaustive
def test_litefs_cloud_token(node: Node) -> None:
    node.environment |= {"LITEFS_CLOUD_TOKEN": "sekret", "LITEFS_CLOUD_ENDPOINT": node.url}
    output = refusal(node)
    assert "LITEFS_CLOUD_TOKEN is set" in output
    assert 'set LITEFS["BACKUP"]' in output
    assert "sekret" not in output


@pytest.mark.exhaustive
def test_missing_commands_and_binary(node: Node) -> None:
    node.litefs["BINARY"] = "/nonexistent/litefs"
    output = refusal(node, "--on-primary", "/nonexistent/worker -v", application=["/nonexistent/server"])
    assert "LITEFS[\"BINARY\"] is '/nonexistent/litefs', which does not exist." in output
    assert "Command not found: '/nonexistent/server'.\n" in output
    assert "Command not found: '/nonexistent/worker'.\nLiteFS cannot run here:\n" in output


@pytest.mark.exhaustive
@pytest.mark.parametrize("line", ["'unclosed", ""])
def test_invalid_on_primary_command(node: Node, line: str) -> None:
    assert "--on-primary" in refusal(node, "--on-primary", line)


@pytest.mark.exhaustive
@pytest.mark.parametrize("key", ["MOUNT_PATH", "DATA_PATH", "RUN_PATH"])
def test_wrong_permissions(node: Node, key: str) -> None:
    path = Path(node.litefs[key])
    path.mkdir(parents=True)
    os.chown(path, 65534, 65534)
    # Root without the capability to ignore permissions.
    prefix = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"]
    assert f'LITEFS["{key}"]: {str(path)!r} is not writable' in refusal(node, prefix=prefix)


@pytest.mark.exhaustive
def test_directory_that_cannot_be_created(node: Node) -> None:
    node.directory.mkdir()
    node.data.write_text("a file")
    assert 'LITEFS["DATA_PATH"]' in refusal(node)


def test_port_in_use(node: Node) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", node.member["RELAY_PORT"]))
        taken.listen()
        output = refusal(node)
    assert "(Address already in use)" in output
    assert "litefs |" not in output


@pytest.mark.exhaustive
def test_litefs_cannot_start(node: Node) -> None:
    node.litefs["LITEFS_YML"] = {"log": {"format": "xml"}}
    output = refusal(node)
    assert "litefs | init logger: invalid log format" in output
    assert "litefs_run | LiteFS cannot start" in output
    assert "app |" not in output


@pytest.fixture
def second(make_cluster: MakeCluster, tmp_path: Path) -> Node:
    """The node of another cluster."""
    return make_cluster(1, tmp_path / "second").nodes[0]


@pytest.mark.exhaustive
@pytest.mark.parametrize("shared", ["MOUNT_PATH", "DATA_PATH", "RUN_PATH"])
def test_path_in_use(running: Node, second: Node, shared: str) -> None:
    names = ("litefs.yml", "node.json")
    before = [(running.run_path / name).read_bytes() for name in names]
    second.litefs[shared] = running.litefs[shared]
    output = refusal(second)
    assert f'LITEFS["{shared}"]' in output
    assert "another litefs_run" in output or "outside of this litefs_run" in output
    assert [(running.run_path / name).read_bytes() for name in names] == before
    assert running.is_serving()


@pytest.mark.exhaustive
def test_path_in_use_while_litefs_is_down(node: Node, second: Node) -> None:
    """Nothing is mounted, but MOUNT_PATH is locked."""
    binary = node.directory / "litefs"
    node.directory.mkdir()
    binary.symlink_to(node.litefs["BINARY"])
    node.litefs["BINARY"] = str(binary)
    node.start_and_wait()
    binary.rename(node.directory / "away")
    node.litefs_process().kill()
    node.wait_for_line("cannot start LiteFS: [Errno 2]")
    second.litefs["MOUNT_PATH"] = node.litefs["MOUNT_PATH"]
    assert f"is {IN_USE}" in refusal(second)
    (node.directory / "away").rename(binary)
    node.wait_for(node.is_up, "LiteFS is back")
    assert node.stop() == 0
