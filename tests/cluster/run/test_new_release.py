"""A node gets a new release: by a reload, or by a restart as in a rolling update."""

from __future__ import annotations

import os
import signal
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.cluster.run.applications import web_server
from tests.cluster.run.nodes import ROOT, SupervisedNode, primary_of, raft_nodes
from tests.machine import free_ports

pytestmark = pytest.mark.cluster


def install(node: SupervisedNode, line: str) -> None:
    """Give the node's settings a further line."""
    directory = node.directory.with_name(f"{node.name}-release")
    directory.mkdir(exist_ok=True)
    (directory / "release.py").write_text(f"from tests.cluster.project_settings import *\n{line}")
    node.environment |= {"DJANGO_SETTINGS_MODULE": "release", "PYTHONPATH": f"{ROOT}:{directory}"}


def test_reload_only_a_release_that_can_start(node: SupervisedNode) -> None:
    install(node, "")
    node.start_and_wait()
    install(node, "MIDDLEWARE = ['forgotten_dependency.Middleware']")
    failed = node.run_command("litefs_reload")
    assert failed.returncode == 1
    assert "This release cannot start: No module named 'forgotten_dependency'" in failed.stdout
    os.kill(node.pid, signal.SIGHUP)
    node.wait_for_line("reload | The server keeps running the old one.")
    os.kill(node.pid, signal.SIGUSR1)
    node.wait_for_line("got SIGUSR1")
    assert not node.found("got SIGHUP")

    install(node, "MIDDLEWARE = []")
    assert node.run_command("litefs_reload").returncode == 0
    node.wait_for_line("got SIGHUP")


@pytest.mark.slow
def test_node_with_new_migrations_takes_the_role(tmp_path: Path, litefs_binary: Path) -> None:
    with ExitStack() as stack:
        nodes = [stack.enter_context(node) for node in raft_nodes(3, tmp_path, litefs_binary)]
        for node in nodes:
            node.start("--migrate")
        for node in nodes:
            node.wait_for_line("app | ")
        first = primary_of(nodes)
        assert first.stop() == 0
        install(first, "INSTALLED_APPS += ['django.contrib.sites']")
        first.start_and_wait("--migrate")
        assert first.found("so this node takes the primary role")
        assert first.found("Applying sites.0001_initial")


def test_readiness_for_systemd(tmp_path: Path, litefs_binary: Path) -> None:
    """At the time of the message, the health check passes. The server's own message does not arrive."""
    (node,), (port,) = raft_nodes(1, tmp_path, litefs_binary), free_ports(1)
    node.litefs["BIND_ADDRESS"] = "127.0.0.1"
    node.litefs["NODES"]["node1"] |= {"ADDRESS": "192.0.2.1", "URL": f"http://127.0.0.1:{port}"}
    install(node, "MIDDLEWARE = ['litefs_django.middleware.LiteFSMiddleware']; ROOT_URLCONF = 'tests.urls'")
    with node, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0litefs-test-{port}")
        systemd.settimeout(100)
        node.environment["NOTIFY_SOCKET"] = f"@litefs-test-{port}"
        node.start(application=web_server("gunicorn", f"127.0.0.1:{port}"))
        assert systemd.recv(100) == b"READY=1"
        with socket.create_connection(("127.0.0.1", port)) as client:
            client.sendall(b"GET /litefs/readiness HTTP/1.0\r\n\r\n")
            assert b" 200 " in client.recv(100)
