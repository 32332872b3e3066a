"""The app litefs_django.files on a cluster."""

from __future__ import annotations

import os
import socket
import subprocess
import sys

import pytest

from tests.cluster.forwarding.site import Site

pytestmark = pytest.mark.cluster


def test_every_node_serves_the_file(site: Site) -> None:
    content = os.urandom(3_000_000)
    url = site.replica.fetch("POST", "/store/", content).json["url"]
    site.wait_equal()
    for node in site.nodes:
        assert node.fetch("GET", url).body == content
        reply = node.fetch("GET", url, headers=[("Range", "bytes=1000000-2000000")])
        assert (reply.status, reply.body) == (206, content[1_000_000:2_000_001])


@pytest.mark.slow
def test_slow_download_does_not_block_replication(site: Site) -> None:
    content = os.urandom(30_000_000)  # more than the socket's buffers
    # Not through a replica: a busy machine needs longer than FORWARDING_TIMEOUT.
    url = site.primary.fetch("POST", "/store/", content).json["url"]
    site.wait_equal()
    with socket.create_connection(("127.0.0.1", site.replica.port), timeout=30) as connection:
        connection.sendall(f"GET {url} HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n".encode())
        received = connection.recv(1000)
        for number in range(5):
            assert site.primary.fetch("POST", "/post/", {"name": f"{site.replica.server} {number}"}).status == 200
        site.wait_equal()
        while chunk := connection.recv(1 << 20):
            received += chunk
    assert received.partition(b"\r\n\r\n")[2] == content


READ = """
import sys, django
django.setup()
from litefs_django.files import direct_read
from litefs_django.files.models import Chunk
found = direct_read.read(Chunk.objects.filter(file__name=sys.argv[1]))
print(found and found[0][1].decode())
"""


def test_only_replicas_read_the_copy_in_data_path(site: Site) -> None:
    name = site.primary.fetch("POST", "/store/", b"content").json["url"].removeprefix("/media/")
    site.wait_equal()
    command = [sys.executable, "-c", READ, name]
    found = [subprocess.check_output(command, env=node.environment()) for node in (site.primary, site.replica)]
    assert found == [b"None\n", b"content\n"]
