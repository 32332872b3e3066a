"""The shared directory while its process, its node or the primary fails."""

import os
import subprocess
import sys
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest

from litefs_django.db.used_ids.upload_names import marker
from litefs_django.directories.database import NAME
from litefs_django.ipc import shared_mounts
from tests.support.backups import wait_until_stored
from tests.support.cluster import Cluster
from tests.support.damage import execute
from tests.support.fixtures import MakeCluster
from tests.support.health import wait_until_healthy
from tests.support.machine import ROOT
from tests.support.markdown import code_blocks, section
from tests.support.node import Node
from tests.support.visitor import Visitor
from tests.unit.directories.conftest import write_version_1

SITE = {"server": "gunicorn", "shares_media": True}


def has_ended(process: psutil.Process) -> bool:
    return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() == 1


def read(path: Path) -> str | None:
    with suppress(OSError):
        return path.read_text()
    return None


def local_files(node: Node) -> list[str]:
    """Stop the node, and return the files that its mount has hidden."""
    assert node.stop() == 0
    return sorted(str(path.relative_to(node.media)) for path in node.media.rglob("*") if path.is_file())


@pytest.mark.slow
def test_calls_wait_while_the_process_restarts(start_cluster: MakeCluster) -> None:
    (node,) = start_cluster(1, **SITE).nodes
    (node.media / "a").write_text("kept")
    for _ in range(2):
        wait_until_healthy(node)
        with ThreadPoolExecutor() as threads:
            unsaved = os.open(node.media / "unsaved", os.O_WRONLY | os.O_CREAT)
            os.write(unsaved, b"lost")
            with node.paused("supervisor"):
                (process,) = node.processes("directories")
                process.kill()
                node.wait_for(partial(has_ended, process), "the process has ended")
                calls: list[Future[Any]] = [threads.submit(os.listdir, node.media)]
                calls.append(threads.submit((node.media / "a").read_text))
                assert not wait(calls, timeout=0.2).done
            assert [call.result(30) for call in calls] == [["a"], "kept"]
        with (node.media / "a").open("a"), pytest.raises(OSError, match="Stale file handle"):
            os.close(unsaved)
    assert local_files(node) == []


@pytest.mark.exhaustive
def test_a_missing_mount_takes_no_file_and_is_repaired(start_cluster: MakeCluster) -> None:
    (node,) = start_cluster(1, **SITE).nodes
    (node.media / "a").write_text("kept")
    for _ in range(2):
        with node.paused("supervisor"):
            shared_mounts.unmount(node.media)
            with pytest.raises(OSError, match=r"Read-only|Permission denied"):
                (node.media / "b").write_text("lost")
            reply = node.fetch("GET", "/litefs/readiness")
            assert reply.status == 503
        node.wait_for(lambda: read(node.media / "a") == "kept", "the mount is back")
        node.wait_ready()
        wait_until_healthy(node)  # the supervisor restarts only a process that it has seen working
    assert local_files(node) == []
    (node.media / "c").write_text("the directory is an ordinary one again")


@pytest.mark.exhaustive
def test_a_mount_that_hangs_is_replaced(start_cluster: MakeCluster) -> None:
    (node,) = start_cluster(1, **SITE).nodes
    (node.media / "a").write_text("kept")
    with node.paused("directories"):
        assert node.fetch("GET", "/litefs/readiness").json["reason"].endswith("does not respond.")
        assert node.fetch("GET", "/litefs/serving").status == 503
        node.wait_for(lambda: read(node.media / "a") == "kept", "the mount is back")
    node.wait_ready()


@pytest.mark.slow
def test_files_survive_the_primary_and_are_read_without_one(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(FORWARDING_TIMEOUT=10, **SITE)
    cluster.wait_voting()
    old = cluster.primary
    first, second = cluster.replicas
    (first.media / "before").write_text("1")
    old.kill("all")
    (second.media / "during").write_text("2")
    cluster.wait_equal(NAME)
    assert [read(first.media / name) for name in ("before", "during")] == ["1", "2"]
    (last,) = cluster.others(old, cluster.primary)
    cluster.primary.kill("all")
    with ThreadPoolExecutor(30) as threads:
        writes = [threads.submit((last.media / f"lost{number}").write_text, "3") for number in range(30)]
        assert read(last.media / "before") == "1"
        assert read(last.media / "missing") is None
        assert all(isinstance(write.exception(), OSError) for write in writes)
    assert sorted(os.listdir(last.media)) == ["before", "during"]
    cluster.start()
    (old.media / "after").write_text("4")
    assert sorted(os.listdir(last.media)) == ["after", "before", "during"]


@pytest.mark.exhaustive
def test_a_full_disk_leaves_nothing_behind(start_cluster: MakeCluster) -> None:
    (node,) = start_cluster(1, disks=128, **SITE).nodes
    with pytest.raises(OSError, match="No space left"):
        (node.media / "large").write_bytes(os.urandom(100 << 20))
    assert os.listdir(node.media) == []
    assert node.query("SELECT count(*) FROM litefs_chunks", NAME) == [[0]]
    (node.media / "small").write_text("fits")
    assert Visitor().write(node).status == 200


def test_the_backup_has_rows_and_files_of_one_moment(start_cluster: MakeCluster, tmp_path: Path) -> None:
    (tmp_path / "backup").mkdir()
    cluster = start_cluster(1, BACKUP=f"file://{tmp_path}/backup", django={"PAGES": "all"}, **SITE)
    (node,) = cluster.nodes
    node.fetch("POST", "/disk/upload/?name=a.txt", b"first")
    moment = int(time.time()) + 1
    cluster.wait_for(lambda: time.time() > moment + 1, "the second has passed")
    node.fetch("POST", "/disk/change/a.txt", b"changed")
    node.fetch("POST", "/disk/upload/?name=b.txt", b"later")
    for name in ("db.sqlite3", NAME):
        wait_until_stored(node, name)
    node.succeed("litefs_export", NAME, str(tmp_path / "copy"))
    node.succeed("litefs_files", "export", f"--from={tmp_path}/copy", str(tmp_path / "files"))
    assert {it.name: it.read_text() for it in (tmp_path / "files/media").iterdir()} == {
        "a.txt": "changed",
        "b.txt": "later",
    }
    (node.media / "c.txt").write_text("after the export")
    node.succeed("litefs_import", "--noinput", NAME, str(tmp_path / "copy"))
    assert sorted(os.listdir(node.media)) == ["a.txt", "b.txt"]
    assert (node.media / marker("c.txt")).exists()
    assert node.stop() == 0
    node.data.rename(tmp_path / "lost")
    node.start_and_wait("--restore", time.strftime("%Y-%m-%d %H:%M:%S+00:00", time.gmtime(moment)))
    assert node.tags() == ["a.txt"]
    assert {path.name: path.read_text() for path in node.media.iterdir()} == {"a.txt": "first"}
    assert (node.media / marker("b.txt")).exists(), "a new upload must not get the URL of a lost one"


@pytest.mark.slow
def test_the_manual_gets_one_upload_back(start_cluster: MakeCluster, tmp_path: Path) -> None:
    (tmp_path / "backup").mkdir()
    url = f"file://{tmp_path}/backup"
    (node,) = start_cluster(1, BACKUP=url, django={"PAGES": "all"}, **SITE).nodes
    (node.media / "invoices").mkdir()
    for name in ("17.pdf", "18.pdf"):
        (node.media / "invoices" / name).write_text(name)
    moment = int(time.time()) + 1
    node.wait_for(lambda: time.time() > moment + 1, "the second has passed")
    (node.media / "invoices/17.pdf").unlink()
    (node.media / "invoices/18.pdf").write_text("newer")
    wait_until_stored(node, NAME)

    (block,) = code_blocks(section((ROOT / "docs/howto/backups.md").read_text(), "Recover single uploads"))
    recipe = block.text
    for printed, used in {
        "python manage.py": f"{sys.executable} {node.manage}",
        "litefs_deploy restore-files media/": f"litefs_files restore {node.media}/",
        "2026-12-24 17:59:30": time.strftime("%Y-%m-%d %H:%M:%S+00:00", time.gmtime(moment)),
    }.items():
        recipe = recipe.replace(printed, used)
    subprocess.run(["sh", "-ec", recipe], cwd=tmp_path, env=node.variables(), check=True)
    assert {it.name: it.read_text() for it in node.media.glob("invoices/*")} == {"17.pdf": "17.pdf", "18.pdf": "newer"}


@pytest.mark.exhaustive
def test_backups_with_version_1_and_with_links(start_cluster: MakeCluster, tmp_path: Path) -> None:
    (tmp_path / "backup").mkdir()
    (node,) = start_cluster(1, BACKUP=f"file://{tmp_path}/backup", **SITE).nodes

    def pass_moment() -> str:
        moment = int(time.time()) + 1
        node.wait_for(lambda: time.time() > moment + 1, "the second has passed")
        return time.strftime("%Y-%m-%d %H:%M:%S+00:00", time.gmtime(moment))

    def restore(moment: str) -> None:
        for name in ("db.sqlite3", NAME):
            wait_until_stored(node, name)
        assert node.stop() == 0
        node.data.rename(tmp_path / moment)
        node.start_and_wait("--restore", moment)

    node.succeed("litefs_import", "--noinput", NAME, str(write_version_1(tmp_path / "export", "media")))
    old = pass_moment()
    (node.media / "ü/d/a").write_text("newer")
    restore(old)
    assert read(node.media / "ü/d/a") == "old"
    (node.media / "ü/link").symlink_to(node.media / "ü/d/a")
    linked = pass_moment()
    (node.media / "ü/link").unlink()
    restore(linked)
    assert (node.media / "ü/link").readlink() == node.media / "ü/d/a"


@pytest.mark.exhaustive
def test_the_space_of_deleted_files_can_be_returned(start_cluster: MakeCluster) -> None:
    (node,) = start_cluster(1, **SITE).nodes
    (node.media / "a").write_text("kept")
    # Deleted content stays for a minute, so make the same free pages at once.
    execute(node.database(NAME), "CREATE TABLE deleted AS SELECT zeroblob(5000000)", "DROP TABLE deleted")
    assert "has shrunk" in node.succeed("litefs_shrink", "--noinput", NAME)
    (node.media / "b").write_text("new")
    assert [read(node.media / name) for name in ("a", "b")] == ["kept", "new"]


@pytest.mark.slow
def test_a_node_without_shared_directories_starts_no_process(cluster: Cluster) -> None:
    assert cluster.primary.processes("directories") == []
    assert not (cluster.primary.data / "dbs" / NAME).exists()
