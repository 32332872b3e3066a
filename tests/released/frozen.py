"""Frozen data: the files that a cluster of an earlier commit has written, for `tests/cluster/test_frozen_data.py`.

    python -m tests.released.frozen COMMIT

This runs three nodes with that commit's package, ends them, and stores `data/COMMIT.tar.xz`. It needs git and FUSE.

    node1/data/ ...   each node's DATA_PATH, with the databases, Raft's files and the spool
    backup/           the backup
    facts.json        the fields of `Facts`

The databases have rows, ids of forwarded requests, an upload, Huey's tasks, and a file of a shared directory. The
replicas have not applied the last write, but the standby's spool has it.
"""

from __future__ import annotations

import argparse
import io
import json
import subprocess
import tarfile
import time
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from litefs_django.directories.database import NAME as DIRECTORIES
from tests.faults.actions import open_transaction
from tests.support.backups import wait_until_stored
from tests.support.cluster import Cluster
from tests.support.machine import ROOT, fuse_problem
from tests.support.node import DATABASE, Node
from tests.support.stored_data import WITH_UPLOADS, stored_data
from tests.support.visitor import Outcome, Visitor

DIRECTORY = Path(__file__).with_name("data")
UPLOAD = "frozen"  # the name of the upload in the database, and of the tasks
SHARED_FILE = "invoices/1.txt"
SHARED_TEXT = "in a shared directory"


@dataclass(frozen=True, kw_only=True)
class Facts:
    """The state of the cluster at its end."""

    cluster_id: str
    primary: str
    standby: str
    backup_url: str
    moment: int  # a Unix time at which only the first tag existed
    tags: list[str]  # all that were acknowledged


def commits() -> list[str]:
    """Return the commits that have frozen data."""
    return sorted(path.name.removesuffix(".tar.xz") for path in DIRECTORY.glob("*.tar.xz"))


def cluster_options(directory: Path) -> dict[str, Any]:
    """Return the options of a `Cluster` in this directory that writes or opens the frozen data."""
    backup = f"file://{directory}/backup"
    return {"server": "gunicorn", "tables": False, "shares_media": True, "django": WITH_UPLOADS, "BACKUP": backup}


def thaw(commit: str, cluster: Cluster) -> Facts:
    """Give nodes that have not started the frozen data of this commit."""
    with tarfile.open(DIRECTORY / f"{commit}.tar.xz") as archive:
        _extract(archive, cluster.directory)
    facts = Facts(**json.loads((cluster.directory / "facts.json").read_text()))
    for node in cluster.nodes:
        node.data.chmod(0o700)
        # A node ignores its records about a backup at another URL.
        for path in node.data.glob("backup*/*"):
            path.write_text(path.read_text().replace(facts.backup_url, node.litefs["BACKUP"]))
    return facts


def freeze(commit: str) -> Path:
    """Run a cluster with this commit's package. Return the archive of its data."""
    with TemporaryDirectory(prefix="frozen-") as name:
        directory = Path(name)
        package = subprocess.check_output(["git", "archive", commit, "litefs_django"], cwd=ROOT)
        with tarfile.open(fileobj=io.BytesIO(package)) as archive:
            _extract(archive, directory / "package")
        cluster = Cluster(directory, **cluster_options(directory))
        with ExitStack() as stack:
            stack.callback(cluster.clean_up)
            for node in cluster.nodes:
                node.install(directory / "package")
            cluster.start()
            facts = _write_and_end(cluster)
        (directory / "facts.json").write_text(json.dumps(asdict(facts), indent=2))

        DIRECTORY.mkdir(exist_ok=True)
        target = DIRECTORY / f"{commit}.tar.xz"
        with tarfile.open(target, "w:xz") as archive:
            for path in (*(node.data for node in cluster.nodes), directory / "backup", directory / "facts.json"):
                archive.add(path, path.relative_to(directory), filter=_without_owner)
        return target


def _write_and_end(cluster: Cluster) -> Facts:
    primary, standby = cluster.primary, cluster.standby
    primary.succeed("migrate", "--run-syncdb")
    cluster.wait_equal()
    stored_data(primary, "store", UPLOAD)
    shared_file = primary.media / SHARED_FILE
    shared_file.parent.mkdir()
    shared_file.write_text(SHARED_TEXT)

    visitor = Visitor("frozen")
    tags = [_tag(visitor, standby)]
    wait_until_stored(primary)
    moment = int(time.time()) + 1
    cluster.wait_for(lambda: time.time() > moment + 1, "the second has passed")
    tags.append(_tag(visitor, standby))
    for database in (DATABASE, DIRECTORIES):
        wait_until_stored(primary, database)
    cluster.wait_equal(DATABASE, DIRECTORIES)
    cluster_id = primary.lease_status()["state"]["cluster_id"]

    replicas = cluster.replicas
    with ExitStack() as stack:
        # These reads keep LiteFS from applying the last write.
        for node in replicas:
            stack.enter_context(open_transaction(node))
        tags.append(_tag(visitor, primary))
        for node in replicas:
            node.kill("all")
    # After a crash, the next writer of the backup would wait for 45 seconds.
    primary.stop()
    return Facts(
        cluster_id=cluster_id,
        primary=primary.name,
        standby=standby.name,
        backup_url=primary.litefs["BACKUP"],
        moment=moment,
        tags=tags,
    )


def _tag(visitor: Visitor, node: Node) -> str:
    visit = visitor.tag(node)
    assert visit.outcome is Outcome.ACKNOWLEDGED, visit
    return visit.name


def _extract(archive: tarfile.TarFile, directory: Path) -> None:
    archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python has none
    archive.extractall(directory)


def _without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.released.frozen", description="Freeze a commit's data.")
    parser.add_argument("commit", metavar="COMMIT")
    commit = parser.parse_args().commit
    if problem := fuse_problem():
        raise SystemExit(problem)
    print(freeze(commit))


if __name__ == "__main__":
    main()
