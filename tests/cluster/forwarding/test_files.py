"""The app litefs_django.files on a cluster."""

import os
import socket
import subprocess
import sys
from contextlib import closing

import pytest

from tests.support.cluster import Cluster
from tests.support.pages import add_author

pytestmark = pytest.mark.slow


def test_every_node_serves_the_file(site: Cluster) -> None:
    content = os.urandom(3_000_000)
    url = site.replica.fetch("POST", "/store/", content).json["url"]
    site.wait_equal()
    for node in site.nodes:
        assert node.fetch("GET", url).body == content
        assert node.fetch("GET", url.replace("media", "opened")).body == content
        reply = node.fetch("GET", url, headers=[("Range", "bytes=1000000-2000000")])
        assert (reply.status, reply.body) == (206, content[1_000_000:2_000_001])


@pytest.mark.exhaustive
@pytest.mark.parametrize("view", ["media", "opened"])
def test_slow_download_does_not_block_replication(site: Cluster, view: str) -> None:
    content = os.urandom(12_000_000)  # Linux buffers up to 4 MiB for the sender
    # Not through a replica: a busy machine needs longer than FORWARDING_TIMEOUT.
    url = site.primary.fetch("POST", "/store/", content).json["url"]
    site.wait_equal()
    with closing(site.replica.connect()) as connection:
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 17)
        connection.request("GET", url.replace("media", view))
        response = connection.getresponse()
        beginning = response.read(1000)
        for number in range(5):
            assert add_author(site.primary, str(number)).status == 200
        site.wait_equal()
        assert beginning + response.read() == content


READ = """
import sys, django
django.setup()
from django.db import connection
from litefs_django.db import direct_read
from litefs_django.files.models import Chunk
rows = Chunk.objects.filter(file__name=sys.argv[1]).values_list("pk", "start")
found = direct_read.read(connection, Chunk._meta.db_table, "content", lambda: list(rows))
print(found and found[0][1].decode())
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("server", ["gunicorn"])
def test_only_replicas_read_the_copy_in_data_path(site: Cluster) -> None:
    name = site.primary.fetch("POST", "/store/", b"content").json["url"].removeprefix("/media/")
    site.wait_equal()
    command = [sys.executable, "-c", READ, name]
    found = [subprocess.check_output(command, env=node.variables()) for node in (site.primary, site.replica)]
    assert found == [b"None\n", b"content\n"]
