"""Reloads for a new release, and the message that a node is ready."""

import os
import signal
import socket

import pytest

from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.machine import ROOT
from tests.support.node import Node

pytestmark = pytest.mark.slow


def install(node: Node, line: str) -> None:
    """Give the node's settings a further line."""
    directory = node.directory.with_name(f"{node.name}-release")
    directory.mkdir(exist_ok=True)
    (directory / "release.py").write_text(f"from tests.support.project.settings import *\n{line}")
    node.environment |= {"DJANGO_SETTINGS_MODULE": "release", "PYTHONPATH": f"{ROOT}:{directory}"}


def test_reload_only_a_release_that_can_start(node: Node) -> None:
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


@pytest.mark.exhaustive
def test_gunicorn_reloads_on_sighup(start_cluster: MakeCluster) -> None:
    node = start_cluster(1, election="static", server="gunicorn").primary
    (worker,) = node.processes("worker")
    os.kill(node.pid, signal.SIGHUP)
    node.wait_for(lambda: not worker.is_running() and node.is_ready(), "a new worker answers")
    assert node.stop() == 0
    node.assert_nothing_left()


@pytest.mark.exhaustive
def test_readiness_for_systemd(make_cluster: MakeCluster) -> None:
    """At the time of the message, the health check passes. The server's own message does not arrive."""
    (node,) = make_cluster(1, server="gunicorn", network=True, BIND_ADDRESS="127.0.0.1", LEASE_TTL=LONG_LEASE).nodes
    node.address = "127.0.0.1"
    node.member.update(ADDRESS="192.0.2.1", URL=node.url)  # the node cannot reach its own ADDRESS, as behind NAT
    with node.on_host(), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("\0litefs-test")
        systemd.settimeout(100)
        node.environment["NOTIFY_SOCKET"] = "@litefs-test"
        node.start()
        assert systemd.recv(100) == b"READY=1"
        assert node.fetch("GET", "/litefs/readiness").status == 200
