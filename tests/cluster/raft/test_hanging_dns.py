"""The nodes know each other by host names, and the resolver stops answering."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.raft.conftest import MakeCluster
from tests.cluster.raft.writers import PORT

pytestmark = [pytest.mark.cluster, pytest.mark.raft]

_RESOLVER = """
for file in hosts resolv.conf; do
    mount --make-private "$(findmnt --noheadings --first-only --output TARGET --target "/etc/$file")"
    mount --bind "$0/$file" "/etc/$file"
done
exec "$@"
"""


@pytest.fixture(autouse=True)
def _shared_directory(tmp_path: Path, requires_network: None) -> Iterator[None]:
    """Let the test see the mounts that the nodes make in their own namespaces."""
    subprocess.run(["mount", "--bind", "--make-shared", tmp_path, tmp_path], check=True)
    yield
    subprocess.run(["umount", "--lazy", tmp_path], check=True)


@pytest.mark.ci_variants("gunicorn")
@pytest.mark.parametrize("server", ["gunicorn", "uvicorn"])
def test_failover(make_cluster: MakeCluster, tmp_path: Path, server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A lookup takes 150 seconds, which is longer than the test waits for a write."""
    cluster = make_cluster(asgi=server == "uvicorn")
    network, prefix = cluster.network, cluster.network.prefix
    (tmp_path / "resolv.conf").write_text(f"nameserver {network.address(1)}\noptions timeout:30 attempts:5\n")
    (tmp_path / "hosts").write_text("".join(f"{network.address(cluster.host(it))} {it.name}\n" for it in cluster.nodes))
    for name, member in cluster.nodes[0].litefs["NODES"].items():
        member |= {"ADDRESS": name, "URL": f"http://{name}:{PORT}"}
    resolver = ["unshare", "--mount", "--propagation=unchanged", "sh", "-ec", _RESOLVER, str(tmp_path)]
    monkeypatch.setattr(network, "prefix", lambda host: [*prefix(host), *resolver])
    with cluster:
        network.enter(1)
        with socket.socket(type=socket.SOCK_DGRAM) as silent:
            silent.bind((network.address(1), 53))
            (tmp_path / "hosts").write_text("")
            primary, replicas = cluster.primary, cluster.replicas
            failed = cluster.fails_now()
            primary.kill_all()
            cluster.wait_for_writes(replicas, failed)
            first = min(write.ended for write in cluster.acknowledged() if write.began > failed)
            print(f"The first write succeeded after {first - failed:.1f} s")
