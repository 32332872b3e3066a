"""`manage.py litefs_export` on real clusters."""

import io
import os
import re
import resource
import signal
import sqlite3
import stat
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
from django.core.management.base import OutputWrapper

from litefs_django.conf.settings import DIRECTORIES_DATABASE
from litefs_django.data.exporting import copy_live
from litefs_django.data.progress import InterruptibleProgress
from litefs_django.system.atomic_file import AtomicFile
from tests.support.cluster import Cluster
from tests.support.commands import Running, fail, succeed
from tests.support.connections import DjangoConnections, run_python
from tests.support.load import Load
from tests.support.machine import fill_disk, small_disk
from tests.support.messages import BEING_WRITTEN, NOT_MOUNTED
from tests.support.node import DATABASE, Node
from tests.support.plain import damage_index, make_file, names_in, select, write
from tests.support.variants import exhaustive


def files(directory: Path) -> list[str]:
    return sorted(os.listdir(directory))


@pytest.fixture
def out(tmp_path: Path) -> Path:
    """An empty directory."""
    directory = tmp_path / "out"
    directory.mkdir()
    return directory


@pytest.fixture
def filled(pair: Cluster) -> Cluster:
    """A cluster with a database of two names."""
    make_file(pair.primary.database(), "a", "b", before="PRAGMA journal_mode = WAL")
    pair.wait_equal()
    return pair


def grow(filled: Cluster, size: int) -> None:
    write(filled.primary, f"INSERT INTO t (filler) VALUES (zeroblob({size}))")
    filled.wait_equal()


@pytest.mark.parametrize(("index", "role"), [(0, "the primary"), (1, "a replica that last heard from its primary")])
def test_a_copy(filled: Cluster, out: Path, index: int, role: str) -> None:
    node, file = filled.nodes[index], out / "copy.sqlite3"
    said = succeed(node, "litefs_export", "default", file)
    assert said.startswith(
        f"{file}: database 'default' (db.sqlite3) at {node.position()}, from {node.name!r}, {role}"
    ), said
    assert said.endswith(f"; {file.stat().st_size:,} bytes, integrity check passed.\n")
    assert names_in(file) == ["a", "b"]
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    # The copy is one file, also after it has been read.
    with closing(sqlite3.connect(file)) as connection:
        assert connection.execute("PRAGMA journal_mode").fetchall() == [("delete",)]
    assert files(out) == ["copy.sqlite3"]
    write(filled.primary, "INSERT INTO t (name) VALUES ('c')")
    filled.wait_equal()


@pytest.mark.exhaustive
def test_by_file_name_with_verbosity_0(filled: Cluster, out: Path) -> None:
    assert succeed(filled.primary, "litefs_export", DATABASE, out / "copy", "-v", "0") == ""
    assert names_in(out / "copy") == ["a", "b"]


@pytest.mark.slow
def test_the_printed_position_is_the_copy_s(filled: Cluster, out: Path, load: Load) -> None:
    """Four processes write one name per transaction, so that the number of names shows the position."""
    write(filled.primary, "CREATE TABLE cluster_author (id INTEGER PRIMARY KEY, name)")
    position = filled.primary.position()
    assert position is not None
    load.add(filled.primary, 4)
    load.wait_for_more()
    for count, node in enumerate([*filled.nodes] * 3):
        file = out / f"copy{count}"
        said = succeed(node, "litefs_export", "default", file)
        assert names_in(file) == ["a", "b"]
        (txid,) = re.findall(r" at (\w{16})/", said)
        assert len(select(file, "SELECT name FROM cluster_author")) == int(txid, 16) - position.txid > 0


@pytest.mark.slow
def test_a_replica_keeps_replicating(filled: Cluster, out: Path, django_connection: DjangoConnections) -> None:
    """Each step of the copy waits until the replica has another transaction, at the start and the end of the file."""
    grow(filled, 3_000_000)
    replica = filled.replica
    steps: list[str] = []

    class Progress(InterruptibleProgress):
        def step(self, what: str, done: int = 0, total: int = 0) -> None:
            write(filled.primary, f"INSERT INTO t (name, filler) VALUES ('{len(steps)}', randomblob(20000))")
            filled.wait_equal()
            steps.append(str(len(steps)))

    file = out / "copy"
    file.touch()
    assert copy_live(django_connection(replica), file, Progress(OutputWrapper(io.StringIO()), 0)) == replica.position()
    assert len(steps) >= 3
    assert set(names_in(file)) >= set(steps)


@pytest.mark.exhaustive
def test_a_primary_with_a_rollback_journal(pair: Cluster, out: Path, django_connection: DjangoConnections) -> None:
    """Its file can contain uncommitted pages, so the copy needs a read transaction."""
    make_file(pair.primary.database(), "a", before="PRAGMA journal_mode = DELETE")
    succeed(pair.primary, "litefs_export", "default", out / "copy")
    assert names_in(out / "copy") == ["a"]
    progress = InterruptibleProgress(OutputWrapper(io.StringIO()), 0)
    assert copy_live(django_connection(pair.primary), out / "copy", progress) is None


@pytest.mark.exhaustive
def test_replacing_a_file_needs_confirmation(filled: Cluster, out: Path) -> None:
    file = out / "copy"
    file.write_text("precious")
    for answer in ("", "\n", "n\n"):
        error = fail(filled.primary, "litefs_export", "default", file, answer=answer)
        assert error == f"CommandError: {file} was not changed. Choose another name, or replace it with --noinput.\n"
        assert file.read_text() == "precious"
    assert f"{file} exists. Replace it? [y/N] " in succeed(
        filled.primary, "litefs_export", "default", file, answer="y\n"
    )
    assert names_in(file) == ["a", "b"]
    file.write_text("precious")
    succeed(filled.primary, "litefs_export", "default", file, "--noinput")
    assert names_in(file) == ["a", "b"]
    assert files(out) == ["copy"]


@pytest.mark.parametrize("suffix", ["-wal", exhaustive("-journal")])
def test_the_log_of_an_earlier_copy(filled: Cluster, out: Path, suffix: str) -> None:
    file, log = out / "copy", out / f"copy{suffix}"
    file.write_text("precious")
    log.write_text("precious")
    assert f"{log} exists, and SQLite would apply it" in fail(
        filled.primary, "litefs_export", "default", file, "--noinput"
    )
    assert file.read_text() == log.read_text() == "precious"


def test_a_log_that_appears_during_the_export(filled: Cluster, out: Path) -> None:
    code = f"""
from pathlib import Path
from django.core.management import CommandError, call_command
from litefs_django.data import copying

copying.check_integrity = lambda *arguments: Path("{out}/copy-wal").touch()
try:
    call_command("litefs_export", "default", "{out}/copy")
except CommandError as error:
    print(error)
"""
    assert "copy-wal exists" in run_python(filled.primary, code)
    assert files(out) == ["copy-wal"]


@pytest.mark.exhaustive
def test_a_link_stays_a_link(filled: Cluster, out: Path) -> None:
    (out / "latest").symlink_to("monday")
    succeed(filled.primary, "litefs_export", "default", out / "latest")
    assert (out / "latest").is_symlink()
    assert names_in(out / "monday") == ["a", "b"]


def refused(node: Node, file: Path, reason: str) -> None:
    """Check that the export fails for this reason and changes neither FILE nor its directory."""
    before = file.read_bytes() if file.is_file() else None
    there = files(file.parent) if file.parent.is_dir() else None
    error = fail(node, "litefs_export", "default", file, "--noinput")
    assert reason in error
    assert (
        error.endswith(f"{file} {'was not created' if before is None else 'was not changed'}.\n") or "written" in error
    )
    assert (file.read_bytes() if file.is_file() else None) == before
    assert (files(file.parent) if file.parent.is_dir() else None) == there


@pytest.mark.exhaustive
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change the owner")
@pytest.mark.parametrize("name", ["planted", "planted/precious", "mine"])
def test_link_of_another_user(filled: Cluster, out: Path, name: str) -> None:
    """Any user can create one in /tmp."""
    (out / "elsewhere").mkdir()
    (out / "elsewhere" / "precious").write_text("precious")
    (out / "planted").symlink_to("elsewhere" if "/" in name else "elsewhere/precious")
    os.chown(out / "planted", 65534, 65534, follow_symlinks=False)
    (out / "mine").symlink_to("planted")
    refused(filled.primary, out / name, f"{out / 'planted'} is a symbolic link of another user")
    assert (out / "elsewhere" / "precious").read_text() == "precious"


@pytest.mark.exhaustive
def test_invalid_targets(filled: Cluster, out: Path) -> None:
    node = filled.primary
    refused(node, node.mount / "copy", 'is in LITEFS["MOUNT_PATH"]')
    refused(node, node.data / "copy", 'is in LITEFS["DATA_PATH"]')
    refused(node, out / "nowhere" / "copy", f"Directory {out / 'nowhere'} does not exist.")
    refused(node, out, "exists and is not a file")
    (out / "in the way").mkdir()
    refused(node, out / "in the way", "exists and is not a file")


@pytest.mark.slow
def test_a_damaged_database(filled: Cluster, out: Path) -> None:
    damage_index(filled.primary.database())
    (out / "copy").write_text("precious")
    refused(
        filled.primary, out / "copy", "The database 'default' (db.sqlite3) is damaged. SQLite reports: row 1 missing"
    )


@pytest.mark.exhaustive
def test_no_room(filled: Cluster, out: Path) -> None:
    """A limit on the size of files stands for a full disk: SQLite gets the same kind of error."""
    grow(filled, 3_000_000)
    file = out / "copy"
    file.write_text("precious")
    limit = partial(resource.setrlimit, resource.RLIMIT_FSIZE, (1_000_000, 1_000_000))
    error = fail(filled.replica, "litefs_export", "default", file, "--noinput", preexec_fn=limit)
    assert error.endswith(f"{file} was not changed.\n")
    assert file.read_text() == "precious"
    assert files(out) == ["copy"]


@pytest.mark.exhaustive
@pytest.mark.skipif(os.geteuid() != 0, reason="only root may mount a small disk")
def test_a_full_disk(filled: Cluster, tmp_path: Path) -> None:
    grow(filled, 3_000_000)
    with small_disk(tmp_path / "disk"):
        file = tmp_path / "disk" / "copy"
        file.write_text("precious")
        filler = fill_disk(file.parent, 1_000_000)
        for node in filled.nodes:
            refused(node, file, "No space left on device")
        filler.unlink()
        succeed(filled.primary, "litefs_export", "default", file, "--noinput")
        assert names_in(file) == ["a", "b"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_interrupted(filled: Cluster, out: Path, number: int) -> None:
    grow(filled, 25_000_000)
    node, file = filled.replica, out / "copy"
    file.write_text("precious")
    part = AtomicFile(file).path
    with Running(node, "litefs_export", "default", file, "--noinput") as export:
        export.wait_until(lambda: part.stat().st_size > 1_000_000, "part of the copy is there")
        export.process.send_signal(number)
        code, said = export.end()
    assert file.read_text() == "precious"
    if number == signal.SIGKILL:
        assert files(out) == [part.name, "copy"]
    else:
        assert (code, said) == (130, f"CommandError: Interrupted. {file} was not changed.\n")
        assert files(out) == ["copy"]
    succeed(node, "litefs_export", "default", file, "--noinput")
    assert names_in(file) == ["a", "b"]
    assert files(out) == ["copy"]


@pytest.mark.exhaustive
def test_litefs_dies(filled: Cluster, out: Path) -> None:
    grow(filled, 25_000_000)
    node, file = filled.replica, out / "copy"
    part = AtomicFile(file).path
    with Running(node, "litefs_export", "default", file) as export:
        export.wait_until(lambda: part.exists(), "it has begun")
        node.kill()
        code, said = export.end()
    assert (code, said.endswith(f" {file} was not created.\n")) == (1, True), said
    assert files(out) == []


@pytest.mark.exhaustive
def test_two_exports_to_one_file(filled: Cluster, out: Path) -> None:
    with AtomicFile(out / "copy"):
        refused(filled.primary, out / "copy", f"{out / 'copy'}: {BEING_WRITTEN}.")
    succeed(filled.primary, "litefs_export", "default", out / "copy")


@pytest.mark.exhaustive
def test_nothing_to_copy(pair: Cluster, out: Path) -> None:
    for node in pair.nodes:
        refused(node, out / "copy", f"Node {node.name!r} does not have database 'default' (db.sqlite3) yet.")
        assert not node.database().exists()


@pytest.mark.exhaustive
def test_no_litefs(filled: Cluster, out: Path) -> None:
    node = filled.replica
    node.kill()
    refused(node, out / "copy", "Transport endpoint is not connected")
    node.unmount()
    refused(node, out / "copy", f"{NOT_MOUNTED} {node.mount} on node 'node2'")
    assert files(node.mount) == []


DOWNLOAD = """
import pathlib
from litefs_django.deploy.on_machine import copies
copies.here.DOWNLOAD = pathlib.Path({directory!r})
copies.copy_all()
"""


def test_a_download_has_an_added_database_that_is_named_like_an_alias(node: Node, out: Path) -> None:
    make_file(node.database(), "configured")
    make_file(node.database("default"), "added")
    run_python(node, DOWNLOAD.format(directory=str(out)))
    assert names_in(out / DATABASE) == ["configured"]
    assert names_in(out / "default") == ["added"]


TOGETHER = """
import pathlib
from django.core.management import call_command
from litefs_django.data import copying

locked = []
def record(execute, sql, params, many, context):
    if sql == "BEGIN IMMEDIATE":
        locked.append(context["connection"].database_file.path.name)
    return execute(sql, params, many, context)

for name in ("default", {shared!r}):
    copying.find_database(name).execute_wrappers.append(record)
out = pathlib.Path({directory!r})
call_command("litefs_export", "default", out / "site", others={{{shared!r}: out / "shared"}})
assert locked[1:] == [{shared!r}], locked
"""


def test_copies_of_one_moment_lock_the_shared_directories_last(node: Node, out: Path) -> None:
    make_file(node.database(), "row")
    make_file(node.database(DIRECTORIES_DATABASE.name), "file")
    run_python(node, TOGETHER.format(directory=str(out), shared=DIRECTORIES_DATABASE.name))
    assert names_in(out / "site") == ["row"]
    assert names_in(out / "shared") == ["file"]


# The settings of these nodes do not list their peers.
KEEPING = """
import pathlib
from litefs_django.cluster.peers import peers
from litefs_django.deploy import layout
from litefs_django.deploy.on_machine import keeping
peers.Peers.client = lambda self, name: peers.LiteFSClient({url!r}, 30)
keeping.here.COPIES = pathlib.Path({directory!r})
layout.SPARE_SPACE = 0
"""
KEEP = KEEPING + "print(keeping.keep_daily())"


@pytest.mark.slow
@pytest.mark.parametrize("index", [0, 1])
def test_a_kept_copy_has_all_databases_with_tables(filled: Cluster, out: Path, index: int) -> None:
    make_file(filled.primary.database(DIRECTORIES_DATABASE.name), "file")
    make_file(filled.primary.database("default"), "added")
    with closing(sqlite3.connect(filled.primary.database("emptied"))) as emptied:
        emptied.executescript("CREATE TABLE t (a); DROP TABLE t")
    name = run_python(filled.nodes[index], KEEP.format(directory=str(out), url=filled.primary.litefs_url)).strip()
    found = {path.name: names_in(path) for path in (out / name).glob("[!.]*")}
    assert found == {DATABASE: ["a", "b"], DIRECTORIES_DATABASE.name: ["file"], "default": ["added"]}


@pytest.mark.slow
def test_a_replica_without_its_primary_keeps_no_copy(filled: Cluster, out: Path) -> None:
    filled.primary.kill()
    with pytest.raises(AssertionError, match="DeployError"):
        run_python(filled.replica, KEEP.format(directory=str(out), url=filled.primary.litefs_url))
    assert files(out) == [".lock"]


WRITE_DURING_THE_COPY = """
import contextlib, sqlite3
from litefs_django.data import exporting

def copy_and_write(*arguments, copy_pages=exporting._copy_pages):
    begin = copy_pages(*arguments)
    with contextlib.closing(sqlite3.connect({primary!r}, isolation_level=None)) as primary:
        primary.execute("INSERT INTO t (name) VALUES ('late')")
    return begin

exporting._copy_pages = copy_and_write
"""


@pytest.mark.slow
def test_a_replica_keeps_the_last_write_of_the_primary(filled: Cluster, out: Path) -> None:
    code = WRITE_DURING_THE_COPY.format(primary=str(filled.primary.database())) + KEEP.format(
        directory=str(out), url=filled.primary.litefs_url
    )
    name = run_python(filled.replica, code).strip()
    assert names_in(out / name / DATABASE) == ["a", "b", "late"]


ADVANCE = """
import sqlite3
from litefs_django.deploy.errors import DeployError
primary = sqlite3.connect({primary!r}, isolation_level=None)
copy = keeping.keep_before_migration()
primary.execute("INSERT INTO t (name) VALUES (?)", ["late" * 5000])
primary.execute("UPDATE t SET name = 'late' WHERE name LIKE 'late%'")
positions = dict.fromkeys(copy["databases"], pathlib.Path({primary!r} + "-pos").read_text().strip())
primary.execute("DELETE FROM t")
primary.close()
try:
    keeping.advance_copy(copy["name"], 1, {{name: text[:17] + "8" * 16 for name, text in positions.items()}})
except DeployError:
    print(keeping.advance_copy(copy["name"], 2, positions))
"""


@pytest.mark.slow
@pytest.mark.parametrize("index", [0, 1])
def test_a_kept_copy_gets_the_writes_up_to_a_position(filled: Cluster, out: Path, index: int) -> None:
    """A position of another history is refused, and leaves the copy as it is."""
    code = KEEPING.format(directory=str(out), url=filled.primary.litefs_url)
    name = run_python(filled.nodes[index], code + ADVANCE.format(primary=str(filled.primary.database()))).strip()
    assert files(out) == [".lock", "1970-01-01T000002Z-before-migration"]
    assert files(out / name) == [".manifest.json", DATABASE]
    assert names_in(out / name / DATABASE) == ["a", "b", "late"]
    assert (out / name / DATABASE).stat().st_mode & 0o777 == 0o600
