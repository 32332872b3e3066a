"""`manage.py litefs_import` on real clusters."""

import os
import re
import signal
import sqlite3
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from litefs_django.data.importing import describe_kept
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from tests.support.cluster import Cluster
from tests.support.commands import Running, fail, succeed
from tests.support.connections import DjangoConnections, run_python
from tests.support.load import Load
from tests.support.machine import fill_disk, small_disk
from tests.support.messages import NOT_MOUNTED, OUTCOME_UNKNOWN
from tests.support.node import DATABASE, Node
from tests.support.plain import damage_index, make_file, names_everywhere, names_in, names_on, select, write

pytestmark = pytest.mark.slow

# Takes half a second or more to import.
LARGE = 20_000_000
INTERRUPTED = """
import signal
from django.core.management import CommandError, call_command
from litefs_django.data import importing

def interrupted(*arguments, original=importing.{function}):
    signal.raise_signal(signal.SIGTERM)
    return original(*arguments)

importing.{function} = interrupted
try:
    call_command("litefs_import", "default", "{file}", interactive=False)
except CommandError as error:
    print(error)
"""


@pytest.fixture
def plain(tmp_path: Path) -> Path:
    """A file with two names, in its own directory."""
    (tmp_path / "in").mkdir()
    return make_file(tmp_path / "in" / "plain.sqlite3", "a", "b")


@pytest.fixture
def filled(pair: Cluster) -> Cluster:
    """A cluster with a database of one name."""
    make_file(pair.primary.database(), "old", before="PRAGMA journal_mode = WAL")
    pair.wait_equal()
    return pair


def kept(node: Node) -> list[Path]:
    """Return the copies of the old content, the oldest first."""
    return sorted(node.data.glob("replaced/*"))


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}


def test_a_new_database(pair: Cluster, plain: Path) -> None:
    """A project moves from plain SQLite: there is no question and no copy."""
    node = pair.primary
    said = succeed(node, "litefs_import", "default", plain)
    assert said == (
        f"Imported {plain} ({plain.stat().st_size:,} bytes, tables: 1, rows: 2) into database 'default' (db.sqlite3), "
        f"now at {node.position()}; integrity check passed.\n"
    )
    assert kept(node) == []
    assert names_everywhere(pair) == ["a", "b"]
    write(node, "INSERT INTO t (name) VALUES ('c')")
    pair.wait_equal()
    assert all(each.is_running for each in pair.nodes)


@pytest.mark.exhaustive
def test_replacing_needs_confirmation(filled: Cluster, plain: Path) -> None:
    node, position = filled.primary, filled.primary.position()
    for answer in ("", "\n", "n\n"):
        error = fail(node, "litefs_import", "default", plain, answer=answer)
        assert error == "CommandError: Nothing was imported. Use --noinput to import without a question.\n"
    assert node.position() == position
    assert kept(node) == []
    said = succeed(node, "litefs_import", "default", plain, answer="y\n")
    size = f"{plain.stat().st_size:,} bytes"
    question = (
        f"Replace database 'default' (db.sqlite3), now {size}, on all nodes with {plain} ({size}, tables: 1, rows: 2)?"
    )
    assert said.startswith(f"{question} [y/N] ")
    assert names_everywhere(filled) == ["a", "b"]


def test_the_old_content_is_kept_and_can_be_imported(filled: Cluster, plain: Path) -> None:
    node, position = filled.primary, filled.primary.position()
    assert position is not None
    said = succeed(node, "litefs_import", "default", plain, "--noinput")
    (copy,) = kept(node)
    assert copy.name == f"db.sqlite3-{position.txid:016x}"
    assert said.endswith(f" {copy}.\n")
    assert names_in(copy) == ["old"]
    assert stat.S_IMODE(copy.stat().st_mode) == 0o600
    assert stat.S_IMODE(copy.parent.stat().st_mode) == 0o700
    succeed(node, "litefs_import", "default", copy, "--noinput")
    assert names_everywhere(filled) == ["old"]
    # LiteFS ignores the directory.
    node.stop()
    node.start()
    assert names_on(node) == ["old"]


@pytest.mark.exhaustive
def test_by_file_name_with_verbosity_0(filled: Cluster, plain: Path) -> None:
    assert succeed(filled.primary, "litefs_import", DATABASE, plain, "--noinput", "-v", "0") == ""
    assert names_on(filled.primary) == ["a", "b"]


def test_what_open_connections_see(filled: Cluster, plain: Path, django_connection: DjangoConnections) -> None:
    primary, replica = filled.nodes
    connections = [django_connection(primary), django_connection(replica)]
    inside = django_connection(primary, alias="inside")

    def names(connection: DatabaseWrapper) -> list[str]:
        with connection.cursor() as cursor:
            return [name for (name,) in cursor.execute("SELECT name FROM t ORDER BY id").fetchall()]

    assert [names(connection) for connection in connections] == [["old"], ["old"]]
    raw = [connection.connection for connection in connections]
    with inside.cursor() as cursor:
        cursor.execute("BEGIN")
        assert names(inside) == ["old"]
        succeed(primary, "litefs_import", "default", plain, "--noinput")
        filled.wait_equal()
        # An open transaction continues to see the old content.
        assert names(inside) == ["old"]
        cursor.execute("COMMIT")
    assert names(inside) == ["a", "b"]
    assert [names(connection) for connection in connections] == [["a", "b"], ["a", "b"]]
    for connection in (connections[0], inside):
        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO t (name) VALUES ('c')")
    filled.wait_equal()
    assert [names(connection) for connection in connections] == [["a", "b", "c", "c"]] * 2
    assert [connection.connection for connection in connections] == raw


# An application has left its database without closing it.
UNCLOSED = """
import os, sqlite3, sys
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
connection.execute("PRAGMA cache_size = 5")
connection.executescript(sys.argv[2])
os._exit(0)
"""


def unclosed(path: Path, script: str) -> None:
    subprocess.run([sys.executable, "-c", UNCLOSED, path, script], check=True)


def in_wal_mode(path: Path) -> None:
    make_file(path, "a", "b", before="PRAGMA journal_mode = WAL")
    assert contents(path.parent).keys() == {path.name}


def with_a_wal(path: Path) -> None:
    make_file(path, "a", before="PRAGMA journal_mode = WAL")
    unclosed(path, "INSERT INTO t (name) VALUES ('b')")
    assert path.with_name(f"{path.name}-wal").stat().st_size > 0


KINDS: dict[str, Callable[[Path], object]] = {
    "pages of 512 bytes": lambda path: make_file(path, "a", "b", before="PRAGMA page_size = 512"),
    "pages of 8 kB": lambda path: make_file(path, "a", "b", before="PRAGMA page_size = 8192"),
    "pages of 64 kB, WAL": lambda path: make_file(
        path, "a", "b", before="PRAGMA page_size = 65536; PRAGMA journal_mode = WAL"
    ),
    "auto_vacuum": lambda path: make_file(path, "a", "b", before="PRAGMA auto_vacuum = FULL"),
    "checks by a function of Django": lambda path: make_file(
        path,
        "a",
        "b",
        after="CREATE TABLE checked (x CHECK (x REGEXP 'a')); CREATE INDEX y ON checked (x) WHERE x IS NOT NULL",
    ),
    "tables of an extension": lambda path: make_file(
        path, "a", "b", after="CREATE VIRTUAL TABLE f USING fts5(x); INSERT INTO f VALUES ('y')"
    ),
    "names that want quoting": lambda path: make_file(path, "a", "b", after='CREATE TABLE "x""; y" (z)'),
    "WAL mode": in_wal_mode,
    "WAL not written back": with_a_wal,
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
def test_kinds_of_files(filled: Cluster, tmp_path: Path, make: Callable[[Path], object]) -> None:
    """The copy of each is converted for LiteFS, and the file is not changed."""
    (tmp_path / "in").mkdir()
    file = tmp_path / "in" / "it's 100 % [plain]?#.sqlite3"
    make(file)
    before = contents(file.parent)
    succeed(filled.primary, "litefs_import", "default", file, "--noinput")
    # Reading a WAL changes its index.
    changed = {name for name, content in contents(file.parent).items() if before.get(name) != content}
    assert changed <= {f"{file.name}-shm"}
    assert contents(file.parent).keys() == before.keys()
    for _ in range(2):
        filled.wait_equal()
        for node in filled.nodes:
            assert names_on(node)[:2] == ["a", "b"]
            with closing(sqlite3.connect(f"file:{node.database()}?mode=ro", uri=True)) as connection:
                assert connection.execute("PRAGMA journal_mode").fetchall() == [("wal",)]
                assert connection.execute("PRAGMA page_size").fetchall() == [(4096,)]
        # After LiteFS's own /import this would end LiteFS on the replicas.
        write(filled.primary, "INSERT INTO t (name) VALUES ('c')")
    assert len(kept(filled.primary)) == 1


def cut_short(path: Path) -> None:
    make_file(path, "a", size=400_000)
    os.truncate(path, 200_000)


UNUSABLE: dict[str, tuple[Callable[[Path], object], str]] = {
    "a directory": (lambda path: path.mkdir(), " is not a file."),
    "a pipe": (os.mkfifo, " is not a file."),
    "missing": (lambda path: None, ": No such file or directory."),
    "empty": (lambda path: path.touch(), " is empty."),
    "another kind": (lambda path: path.write_text("hello" * 1000), " is not a SQLite database."),
    "only the header": (lambda path: path.write_bytes(b"SQLite format 3\0"), " is damaged. SQLite "),
    "a broken upload": (cut_short, " is damaged. SQLite reports: database disk image is malformed."),
    "a damaged index": (
        lambda path: damage_index(make_file(path, "a", "b")),
        " is damaged. SQLite reports: row 1 missing from index t_name;",
    ),
    "no tables": (lambda path: unclosed(path, "PRAGMA user_version = 1"), " has no tables."),
    "another encoding": (
        lambda path: make_file(path, "a", before="PRAGMA encoding = 'UTF-16le'"),
        " is in UTF-16le, but must be in UTF-8: convert it with sqlite3's .dump.",
    ),
    "a journal": (
        lambda path: unclosed(make_file(path, size=400_000), "BEGIN; UPDATE t SET filler = 1"),
        " contains an unfinished write,",
    ),
}


def refused(node: Node, file: Path, reason: str, position: object) -> None:
    """Check that the import fails for this reason and changes nothing."""
    before = contents(file.parent)
    error = fail(node, "litefs_import", "default", file, "--noinput")
    assert f"{file}{reason}" in error
    assert error.endswith(" Nothing was imported.\n")
    assert contents(file.parent) == before
    assert node.position() == position
    assert kept(node) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize(("make", "reason"), UNUSABLE.values(), ids=UNUSABLE)
def test_files_that_are_refused(filled: Cluster, tmp_path: Path, make: Callable[[Path], object], reason: str) -> None:
    (tmp_path / "in").mkdir()
    file = tmp_path / "in" / "plain.sqlite3"
    make(file)
    refused(filled.primary, file, reason, filled.primary.position())
    write(filled.primary, "INSERT INTO t (name) VALUES ('new')")
    assert names_everywhere(filled) == ["old", "new"]


@pytest.mark.exhaustive
def test_a_refused_file_makes_no_database(node: Node, tmp_path: Path) -> None:
    (tmp_path / "empty").touch()
    refused(node, tmp_path / "empty", " is empty.", None)
    assert not node.database().exists()


@pytest.mark.exhaustive
def test_litefs_own_file(filled: Cluster) -> None:
    """SQLite would not find its WAL."""
    node = filled.primary
    refused(node, node.data / "dbs" / DATABASE / "database", " is a file of LiteFS without its WAL", node.position())


@pytest.mark.exhaustive
def test_on_a_replica(filled: Cluster, plain: Path) -> None:
    replica = filled.nodes[1]
    error = fail(replica, "litefs_import", "default", plain, "--noinput")
    assert error == (
        "CommandError: 'node2' is not the primary. The primary is 'node1' (node1). "
        "Copy FILE there and run litefs_import on it. Nothing was imported.\n"
    )
    assert not (replica.data / "replaced").exists()


@pytest.mark.exhaustive
def test_no_litefs(filled: Cluster, plain: Path) -> None:
    node = filled.primary
    for end in (node.kill, node.unmount):
        end()
        assert f"{NOT_MOUNTED} {node.mount}" in fail(node, "litefs_import", "default", plain)
    assert list(node.mount.iterdir()) == []


@pytest.mark.exhaustive
def test_data_path_that_cannot_be_written(filled: Cluster, plain: Path) -> None:
    node = filled.primary
    (node.data / "replaced").write_text("in the way")
    error = fail(node, "litefs_import", "default", plain, "--noinput")
    assert f"{node.data / 'replaced'} cannot be created (File exists)" in error


@pytest.mark.exhaustive
def test_during_another_write(filled: Cluster, plain: Path) -> None:
    """A program without the backend has an open transaction."""
    with closing(sqlite3.connect(filled.primary.database(), isolation_level=None)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        error = fail(filled.primary, "litefs_import", "default", plain, "--noinput")
    assert re.fullmatch(r"CommandError: (The )?database is locked\. Nothing was imported\.\n", error)
    assert kept(filled.primary) == []


@pytest.fixture
def on_a_small_disk(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster like `filled`, with 8 MB for the primary's LiteFS."""
    if os.geteuid():
        pytest.skip("only root may mount a small disk")
    filled = Cluster(tmp_path, 2, bare=True)
    with small_disk(filled.nodes[0].data), filled:
        make_file(filled.primary.database(), "old", before="PRAGMA journal_mode = WAL")
        filled.wait_equal()
        yield filled


@pytest.mark.exhaustive
def test_no_room(on_a_small_disk: Cluster, tmp_path: Path) -> None:
    node, position = on_a_small_disk.primary, on_a_small_disk.primary.position()
    file = make_file(tmp_path / "large", "new", size=3_000_000)
    error = fail(node, "litefs_import", "default", file, "--noinput")
    assert re.search(rf"The disk of {node.data}/replaced has \d\.\d MB free; the import needs 1\d\.\d MB\.", error)
    assert error.endswith(" Nothing was imported.\n")
    assert (node.position(), kept(node)) == (position, [])


@pytest.mark.exhaustive
@pytest.mark.parametrize("left", [0, 500_000], ids=["nothing can be kept", "what is kept finds room"])
def test_a_disk_that_fills_up_during_the_import(on_a_small_disk: Cluster, tmp_path: Path, left: int) -> None:
    """The disk fills up while the command waits for an answer."""
    filled, node, position = on_a_small_disk, on_a_small_disk.primary, on_a_small_disk.primary.position()
    file = make_file(tmp_path / "large", "new", size=1_200_000)
    with Running(node, "litefs_import", "default", file) as importing:
        importing.wait_for_question("[y/N] ")
        filler = fill_disk(node.data, left)
        code, said = importing.end("y\n")
    assert code == 1
    assert said.endswith(" Nothing was imported.\n")
    assert "disk is full" in said or "No space left" in said
    assert (node.position(), kept(node)) == (position, [])
    filler.unlink()
    assert node.is_running, "LiteFS has ended"
    write(node, "INSERT INTO t (name) VALUES ('after')")
    assert names_everywhere(filled) == ["old", "after"]
    succeed(node, "litefs_import", "default", file, "--noinput")
    assert names_everywhere(filled) == ["new"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_interrupted(filled: Cluster, tmp_path: Path, number: int) -> None:
    """The signal comes while the new content is being written to the WAL."""
    node, position = filled.primary, filled.primary.position()
    assert position is not None
    file = make_file(tmp_path / "large", "new", size=LARGE)
    with Running(node, "litefs_import", "default", file, "--noinput") as importing:
        importing.wait_until((node.data / "replaced" / f"db.sqlite3-{position.txid:016x}").exists, "it imports")
        importing.process.send_signal(number)
        code, said = importing.end()
    assert node.position() == position
    assert names_on(node) == ["old"]
    if number != signal.SIGKILL:
        assert (code, said) == (130, "CommandError: Interrupted. Nothing was imported.\n")
        assert kept(node) == []
    write(node, "INSERT INTO t (name) VALUES ('after')")
    assert names_everywhere(filled) == ["old", "after"]
    succeed(node, "litefs_import", "default", make_file(tmp_path / "small", "new"), "--noinput")
    assert names_everywhere(filled) == ["new"]
    # Only complete copies are left, also of the killed import.
    assert all(names_in(copy)[0] == "old" for copy in kept(node))


@pytest.mark.parametrize("function", ["copying.count_rows", "carry_over"])
def test_interrupted_in_a_step_without_progress(filled: Cluster, plain: Path, function: str) -> None:
    node = filled.primary
    assert run_python(node, INTERRUPTED.format(function=function, file=plain)) == "Interrupted. Nothing was imported.\n"
    assert names_on(node) == ["old"]
    assert kept(node) == []


def test_litefs_dies(filled: Cluster, tmp_path: Path) -> None:
    node, position = filled.primary, filled.primary.position()
    assert position is not None
    file = make_file(tmp_path / "large", "new", size=LARGE)
    copy = node.data / "replaced" / f"db.sqlite3-{position.txid:016x}"
    wal = node.data / "dbs" / DATABASE / "wal"
    with Running(node, "litefs_import", "default", file, "--noinput") as importing:
        importing.wait_until(lambda: wal.stat().st_size > LARGE / 10, "it has written a part")
        node.kill()
        code, said = importing.end()
    assert code == 1
    assert f"The commit to database 'default' {OUTCOME_UNKNOWN}" in said
    assert said.endswith(f" The old content is kept in {copy}.\n")
    filled.start()
    assert names_everywhere(filled) == ["old"]
    assert names_in(copy) == ["old"]


# SQLite then reports that the database is locked.
LITEFS_DIES_BEFORE_THE_FIRST_WRITE = """
import os, signal
from contextlib import suppress
from django.core.management import CommandError, call_command
from django.db import connection
from litefs_django.data import importing
connection.settings_dict["OPTIONS"]["timeout"] = 0.1
keep = importing._keep
def keep_and_kill_litefs(*args):
    kept = keep(*args)
    os.kill({pid}, signal.SIGKILL)
    with suppress(OSError):
        while True:
            os.listdir({mount!r})
    return kept
importing._keep = keep_and_kill_litefs
try:
    call_command("litefs_import", "default", {file!r}, interactive=False)
except CommandError as error:
    print(error)
"""


@pytest.mark.exhaustive
def test_litefs_dies_before_the_first_write(filled: Cluster, plain: Path) -> None:
    node = filled.primary
    code = LITEFS_DIES_BEFORE_THE_FIRST_WRITE.format(pid=node.pid, mount=str(node.mount), file=str(plain))
    assert run_python(node, code) == "LiteFS on node 'node1' has stopped. Nothing was written. Nothing was imported.\n"
    assert kept(node) == []
    filled.start()
    assert names_everywhere(filled) == ["old"]


# An error stands for a LiteFS that stops right after the commit.
LITEFS_ENDS = """
from django.core.management import CommandError, call_command
from django.db import OperationalError
from litefs_django.data import importing
begin = importing.begin_snapshot
def begin_snapshot(reader):
    importing.begin_snapshot = ends
    return begin(reader)
def ends(reader):
    raise OperationalError("LiteFS ended.")
importing.begin_snapshot = begin_snapshot
try:
    call_command("litefs_import", "default", {file!r}, interactive=False)
except CommandError as error:
    print(error)
"""


@pytest.mark.exhaustive
def test_litefs_dies_after_the_commit(filled: Cluster, plain: Path) -> None:
    said = run_python(filled.primary, LITEFS_ENDS.format(file=str(plain)))
    (copy,) = kept(filled.primary)
    assert said == f"The import was committed, but then: LiteFS ended.{describe_kept(copy)}\n"
    assert names_in(copy) == ["old"]
    assert names_on(filled.primary) == ["a", "b"]


def test_no_acknowledged_write_is_lost(filled: Cluster, tmp_path: Path, load: Load) -> None:
    """Three imports run while three processes write. Each acknowledged write is in the database or in a copy."""
    node = filled.primary
    table = "CREATE TABLE cluster_author (id INTEGER PRIMARY KEY, name)"
    write(node, table)
    load.add(node, 3)
    for name in ("file0", "file1", "file2"):
        load.wait_for_more(100)
        file = make_file(tmp_path / name, name, size=3_000_000, after=table)
        succeed(node, "litefs_import", "default", file, "--noinput")
    load.wait_for_more(100)
    load.stop()
    assert [names_in(copy) for copy in kept(node)] == [["old"], ["file0"], ["file1"]]
    current, *copies = (set(select(path, "SELECT name FROM cluster_author")) for path in (node.database(), *kept(node)))
    assert load.outcomes("done") <= current.union(*copies)
    assert load.outcomes("done") & current
    assert not load.outcomes("unknown")
    assert names_everywhere(filled) == ["file2"]


@pytest.mark.exhaustive
def test_a_smaller_database(pair: Cluster, tmp_path: Path) -> None:
    """LiteFS stops replicating a database that shrinks."""
    primary = pair.primary
    succeed(primary, "litefs_import", "default", make_file(tmp_path / "large", size=3_000_000))
    succeed(primary, "litefs_import", "default", make_file(tmp_path / "small", "a"), "--noinput")
    write(primary, "INSERT INTO t (name) VALUES ('b')")
    assert names_everywhere(pair) == ["a", "b"]


@pytest.mark.exhaustive
def test_a_database_with_auto_vacuum(pair: Cluster, tmp_path: Path) -> None:
    """It would shrink when rows are deleted."""
    primary = pair.primary
    file = make_file(tmp_path / "file", "a", size=3_000_000, before="PRAGMA auto_vacuum = FULL")
    succeed(primary, "litefs_import", "default", file)
    write(primary, "DELETE FROM t WHERE name IS NULL")
    write(primary, "INSERT INTO t (name) VALUES ('b')")
    assert names_everywhere(pair) == ["a", "b"]
