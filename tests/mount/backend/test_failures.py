"""LiteFS is killed, its mount vanishes, its disk is full, or its files belong to another user.

Acknowledged writes survive.
"""

import itertools
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from django.db import OperationalError, transaction
from django.db.models import CharField
from django.http import HttpRequest

from litefs_django.db import current_request
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.error_handling import LiteFSUnavailable
from litefs_django.db.current_request import RequestState
from litefs_django.exceptions import CommitOutcomeUnknown
from litefs_django.system import file_lock
from litefs_django.system.file_lock import FileLock, commit_lock_path, writer_lock_path
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections, run_python
from tests.support.library import (
    AUTHORS,
    authors,
    create,
    create_in_atomic,
    create_in_nested_atomic,
    create_without_autocommit,
    executed_raw,
    insert_by_hand,
    insert_rows,
    make_library,
    new_names,
    raw,
    selected,
)
from tests.support.load import Load
from tests.support.locks import is_free, writer_lock
from tests.support.machine import mount_points, small_disk, wait_until
from tests.support.messages import NOT_MOUNTED
from tests.support.node import DATABASE, Node
from tests.support.project.models import Tag
from tests.support.reads import rows_of
from tests.support.supervisor import Supervisor
from tests.support.verdicts import check_duration

NOBODY = 65534


@pytest.fixture
def connection(node: Node, django_connection: DjangoConnections) -> DatabaseWrapper:
    """A connection to a library."""
    connection = django_connection(node, timeout=5)
    make_library(connection)
    return connection


@pytest.fixture
def supervisor(node: Node) -> Iterator[Supervisor]:
    with Supervisor(node) as supervisor:
        yield supervisor


@contextmanager
def at_once(limit: float = 3.0) -> Iterator[None]:
    """Fail if the block takes as long as SQLite, which retries for ten seconds on the mount of a stopped LiteFS."""
    started = time.monotonic()
    yield
    check_duration(time.monotonic() - started, below=limit)


def test_litefs_stops_while_django_checks_the_connection_between_requests(
    connection: DatabaseWrapper, supervisor: Supervisor, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The moment cannot be hit from outside, so that the first answer is faked."""
    answers = itertools.chain([False], itertools.repeat(True))
    monkeypatch.setattr(connection.connection.role, "is_unusable", lambda: next(answers))
    supervisor.kill()
    connection.close_if_unusable_or_obsolete()
    assert connection.connection is None
    supervisor.start()
    assert authors(connection).count() == AUTHORS


def test_a_request_that_cannot_record_its_write_keeps_no_lock(
    connection: DatabaseWrapper, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error stands for a process without free descriptors."""
    monkeypatch.setattr(current_request.RequestState, "record_write", Mock(side_effect=OSError))
    with RequestState(HttpRequest()).as_current(), pytest.raises(OSError):  # noqa: PT011
        connection.cursor().execute("UPDATE cluster_author SET name = name || 'a'")
    locks = connection.connection.transaction.locks
    assert (locks.has_writer_lock, locks.has_commit_lock) == (False, False)


def test_a_parameter_that_cannot_be_bound_is_no_write(connection: DatabaseWrapper) -> None:
    with RequestState(HttpRequest()).as_current() as state, pytest.raises(OverflowError):
        connection.cursor().execute("UPDATE cluster_author SET name = %s", [2**70])
    assert not state.has_written


# LiteFS is killed.


@pytest.mark.slow
def test_kill_9_of_litefs_loses_nothing_acknowledged(node: Node, connection: DatabaseWrapper, load: Load) -> None:
    """BEGIN takes up to the connection's timeout, because SQLite takes a failing lock for a busy one."""
    with Supervisor(node) as supervisor:
        load.add(node, 4, timeout=0.5)
        for _ in range(20):
            load.wait_for_more(15)
            supervisor.kill()
            supervisor.start()
        load.wait_for_more(15)
        load.stop()
    connection.close()
    load.check(node)


@pytest.mark.exhaustive
def test_kill_9_of_litefs_without_a_supervisor(node: Node, connection: DatabaseWrapper, load: Load) -> None:
    """The writer with the lock may hang for ten seconds after each kill. All others continue after their timeout."""
    load.add(node, 4, timeout=0.5)
    for _ in range(5):
        load.wait_for_more(15)
        node.kill()
        node.start()
        wait_until(node.is_primary, "it is primary again")
    load.wait_for_more(15)
    load.stop()
    connection.close()
    load.check(node)


# The node file.


def test_a_request_can_begin_and_end_while_litefs_is_down(supervisor: Supervisor, connection: DatabaseWrapper) -> None:
    connection.settings_dict["CONN_MAX_AGE"] = None
    connection.close()
    assert authors(connection).count() == AUTHORS
    supervisor.kill()
    with at_once():
        connection.close_if_unusable_or_obsolete()
        with pytest.raises(OperationalError):
            authors(connection).count()
        connection.close_if_unusable_or_obsolete()
    supervisor.start()
    with at_once():
        connection.close_if_unusable_or_obsolete()
        assert authors(connection).count() == AUTHORS


def test_the_next_statement_finds_the_new_mount(supervisor: Supervisor, connection: DatabaseWrapper) -> None:
    create(connection, "before")
    for n in range(3):
        supervisor.kill()
        for _ in range(2):
            with at_once(), pytest.raises(OperationalError, match="LiteFS is down on node 'node1'"):
                authors(connection).count()
            with at_once(), pytest.raises(OperationalError, match="LiteFS is down on node 'node1'"):
                create(connection)
            with at_once(), pytest.raises(OperationalError), transaction.atomic(using=connection.alias):
                create(connection)
        supervisor.start()
        with at_once():
            assert authors(connection).count() == AUTHORS + 1 + n
            create(connection, f"later{n}")
    assert new_names(connection) == {"before", "later0", "later1", "later2"}


STATEMENTS: dict[str, Callable[[DatabaseWrapper], object]] = {
    "read": lambda c: authors(c).count(),
    "iterate": lambda c: len(list(authors(c).iterator(chunk_size=2))),
    "create": create,
    "atomic": create_in_atomic,
    "nested": create_in_nested_atomic,
    "executemany": lambda c: insert_rows(c, iter([["x"], ["y"]])),
    "autocommit off": create_without_autocommit,
    "pragma": lambda c: c.cursor().execute("PRAGMA user_version = 3"),
    "by hand": insert_by_hand,
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", STATEMENTS)
def test_everything_outside_a_transaction_goes_on_by_itself(
    supervisor: Supervisor, connection: DatabaseWrapper, kind: str
) -> None:
    connection.cursor().close()
    supervisor.kill()
    supervisor.start()
    with at_once():
        STATEMENTS[kind](connection)


@pytest.mark.parametrize(("is_up_again", "has_iteration"), [(False, False), (True, False), (True, True)])
def test_a_transaction_ends_at_once_and_the_next_one_works(
    node: Node, supervisor: Supervisor, connection: DatabaseWrapper, is_up_again: bool, has_iteration: bool
) -> None:
    rows = rows_of("all", connection)
    if has_iteration:
        # It keeps the old connection.
        next(rows)
    with at_once(), pytest.raises(OperationalError), transaction.atomic(using=connection.alias):  # noqa: PT012
        create(connection, "lost")
        supervisor.kill()
        if is_up_again:
            supervisor.start()
        with (
            pytest.raises(OperationalError, match="stopped during this transaction"),
            transaction.atomic(using=connection.alias),
        ):
            create(connection, "lost too")
        connection.needs_rollback = False
        authors(connection).count()
    if not is_up_again:
        supervisor.start()
    with at_once():
        create_in_atomic(connection)
    assert new_names(connection) == {"new"}
    assert is_free(writer_lock(connection))
    del rows


@pytest.mark.parametrize("in_transaction", [True, False])
def test_a_migration_deletes_no_rows_of_other_tables_after_a_restart(
    supervisor: Supervisor, connection: DatabaseWrapper, in_transaction: bool
) -> None:
    """To change a table, Django drops it. With foreign key checks on, this deletes rows that refer to it."""
    executed_raw("CREATE TABLE note (tag REFERENCES cluster_tag ON DELETE CASCADE)")(connection)
    executed_raw("INSERT INTO note SELECT id FROM cluster_tag")(connection)
    name = CharField(max_length=60)
    name.set_attributes_from_name("name")
    name.model = Tag
    with connection.schema_editor(atomic=False) as editor:
        with suppress(OperationalError), transaction.atomic(connection.alias) if in_transaction else nullcontext():
            authors(connection).count()
            supervisor.kill()
            supervisor.start()
            authors(connection).count()
        editor.alter_field(Tag, Tag._meta.get_field("name"), name)
    assert raw(connection).execute("SELECT count(*) FROM note").fetchone() == (2,)
    assert raw(connection).execute("PRAGMA foreign_keys").fetchone() == (1,)


@pytest.mark.parametrize("has_written", [True, False])
def test_without_autocommit_a_rollback_gets_a_new_connection(
    supervisor: Supervisor, connection: DatabaseWrapper, has_written: bool
) -> None:
    connection.set_autocommit(False)
    assert authors(connection).count() == AUTHORS
    if has_written:
        create(connection, "lost")
    supervisor.kill()
    supervisor.start()
    if has_written:
        with at_once(), pytest.raises(OperationalError, match="stopped during this transaction"):
            connection.commit()
        connection.rollback()
    with at_once():
        create(connection)
        connection.commit()
    connection.set_autocommit(True)
    assert new_names(connection) == {"new"}


def test_without_autocommit_a_rollback_may_come_before_litefs_is_back(
    supervisor: Supervisor, connection: DatabaseWrapper
) -> None:
    """It fails, and can be tried again."""
    connection.set_autocommit(False)
    create(connection, "lost")
    supervisor.kill()
    for _ in range(2):
        with pytest.raises(OperationalError, match="LiteFS is down"):
            connection.rollback()
    supervisor.start()
    connection.rollback()
    create(connection)
    connection.commit()
    connection.set_autocommit(True)
    assert new_names(connection) == {"new"}


@pytest.mark.slow
def test_no_commit_is_unknown_after_a_restart_under_the_commit_lock(
    node: Node, supervisor: Supervisor, connection: DatabaseWrapper, load: Load
) -> None:
    load.size = 1 << 20
    load.add(node, 8, timeout=10)
    for _ in range(3):
        load.wait_for_more()
        supervisor.restart_cleanly()
    load.wait_for_more()
    load.stop()
    # Open transactions fail, but no commit does.
    assert not load.outcomes("unknown")
    connection.close()
    load.check(node)


def test_without_a_supervisor_each_request_looks_for_the_mount(node: Node, connection: DatabaseWrapper) -> None:
    connection.close()
    connection.settings_dict["CONN_MAX_AGE"] = None
    connection.ensure_connection()
    below = connection.connection
    connection.close_if_unusable_or_obsolete()
    assert connection.connection is below
    node.kill()
    with at_once():
        connection.close_if_unusable_or_obsolete()
        assert connection.connection is None
        with pytest.raises(OperationalError):
            authors(connection).count()
    node.start()
    with at_once():
        connection.close_if_unusable_or_obsolete()
        create(connection)
    node.kill()
    node.start()
    with at_once():
        connection.close_if_unusable_or_obsolete()
        assert new_names(connection) == {"new"}


@pytest.mark.exhaustive
def test_without_a_supervisor_one_read_hangs_and_no_more(node: Node, connection: DatabaseWrapper) -> None:
    assert authors(connection).count() == AUTHORS
    node.kill()
    node.start()
    with pytest.raises(OperationalError):
        authors(connection).count()
    with at_once():
        assert authors(connection).count() == AUTHORS
        create_in_atomic(connection)


ITERATIONS: dict[str, Callable[[DatabaseWrapper], Iterator[Any]]] = {
    "cursor": lambda c: iter(selected(c)),
    "fetchone": lambda c: iter(selected(c).fetchone, None),
    "ORM": lambda c: authors(c).iterator(chunk_size=2),
    "sqlite3's cursor": lambda c: iter(raw(c).execute("SELECT * FROM cluster_author")),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_up_again", [False, True])
def test_rows_that_are_fetched_one_by_one_without_a_supervisor(
    node: Node, connection: DatabaseWrapper, django_connection: DjangoConnections, is_up_again: bool
) -> None:
    """There are more rows than SQLite reads ahead, and the kernel has not cached the new mount."""
    with transaction.atomic(using=connection.alias):
        insert_rows(connection, ([f"{n} " + "x" * 3000] for n in range(1000)))
    connection.close()
    node.stop()
    node.start()
    wait_until(node.is_primary, "it is primary again")
    opened = {kind: django_connection(node, alias=kind) for kind in ITERATIONS}
    iterations = {kind: iterate(opened[kind]) for kind, iterate in ITERATIONS.items()}
    for rows in iterations.values():
        next(rows)
    node.kill()
    if is_up_again:
        node.start()
    for kind, rows in iterations.items():
        with (
            at_once(),
            pytest.raises((OperationalError, LiteFSUnavailable), match="LiteFS on node 'node1' has stopped"),
        ):
            list(rows)
        assert opened[kind].connection.role.is_unusable()


@pytest.mark.parametrize("path_of", [writer_lock_path, commit_lock_path])
@pytest.mark.parametrize("write", [create, create_in_atomic])
def test_writers_waiting_for_one_that_hangs_get_an_error(
    node: Node,
    supervisor: Supervisor,
    connection: DatabaseWrapper,
    path_of: Callable[[Path, str], Path],
    write: Callable[[DatabaseWrapper], object],
) -> None:
    """The test acts as a writer that hangs with the writer lock, and in COMMIT with the commit lock."""
    path = path_of(node.settings.run_path, DATABASE)

    def kill() -> None:
        wait_until(lambda: file_lock._queue(path.stat())._waiters, "it waits")
        supervisor.kill()

    with closing(FileLock(path)) as hanging, ThreadPoolExecutor(1) as pool:
        assert hanging.acquire(10)
        killed = pool.submit(kill)
        with at_once(), pytest.raises(OperationalError, match=r"LiteFS is down|stopped during this transaction"):
            write(connection)
        killed.result()
        supervisor.start()
        with at_once():
            write(connection)
        assert hanging.is_held
    assert new_names(connection) == {"new"}


# The mount vanishes.


@pytest.mark.slow
def test_no_file_is_made_where_the_mount_was(node: Node, connection: DatabaseWrapper, load: Load) -> None:
    load.add(node, 4, timeout=5)
    for _ in range(3):
        load.wait_for_more()
        failed = len(load.outcomes("failed"))
        node.unmount()
        assert str(node.mount) not in mount_points()
        wait_until(lambda before=failed: len(load.outcomes("failed")) > before + 8, "writers notice")
        assert list(node.mount.iterdir()) == []
        node.kill()
        node.start()
    load.wait_for_more()
    load.stop()
    assert any(NOT_MOUNTED in why for why in load.reasons())
    connection.close()
    load.check(node)


@pytest.mark.parametrize("has_read", [True, False])
def test_an_open_connection_makes_no_file_where_the_mount_was(
    node: Node, connection: DatabaseWrapper, django_connection: DjangoConnections, has_read: bool
) -> None:
    connection.close()
    other = django_connection(node, alias="other")
    other.ensure_connection()
    if has_read:
        assert authors(other).count() == AUTHORS
    node.unmount()
    for statement in (lambda: authors(other).count(), lambda: create(other), lambda: create_in_atomic(other)):
        with suppress(OperationalError):
            statement()
        assert list(node.mount.iterdir()) == []
    other.close()
    assert list(node.mount.iterdir()) == []


def test_a_connection_without_a_mount_fails(node: Node, connection: DatabaseWrapper, tmp_path: Path) -> None:
    connection.close()
    node.kill()
    with pytest.raises(OperationalError, match="Transport endpoint is not connected"):
        connection.ensure_connection()
    node.unmount()
    for make in (
        lambda: None,
        lambda: (node.mount / DATABASE).touch(),
        lambda: shutil.copy(__file__, node.mount / DATABASE),
    ):
        make()
        before = sorted(os.listdir(node.mount))
        with pytest.raises(OperationalError, match=rf"{NOT_MOUNTED} .*start your LiteFS"):
            connection.ensure_connection()
        assert sorted(os.listdir(node.mount)) == before
    (node.mount / DATABASE).unlink()
    node.mount.rmdir()  # as before the first start
    with pytest.raises(OperationalError, match=rf"{NOT_MOUNTED} .*start your LiteFS"):
        connection.ensure_connection()


# The disk is full.


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may mount a small disk")
def test_writes_on_a_full_disk_fail_until_there_is_room(tmp_path: Path, django_connection: DjangoConnections) -> None:
    cluster = Cluster(tmp_path, 1, bare=True)
    (node,) = cluster.nodes
    with small_disk(node.data), cluster:
        connection = django_connection(node)
        make_library(connection)
        filler = node.data / "filler"
        with pytest.raises(OSError, match="No space"):
            filler.write_bytes(bytes(8 << 20))
        for _ in range(2):
            with pytest.raises(OperationalError, match=f"The disk is full: LiteFS cannot write to {node.data}"):
                fill(connection)
            with pytest.raises(OperationalError, match="The disk is full"), transaction.atomic(using=connection.alias):
                fill(connection)
        assert authors(connection).count() >= AUTHORS
        filler.unlink()
        assert node.is_running, "LiteFS has ended"
        create(connection, "room")
        create_in_atomic(connection)
        assert {"room", "new"} <= new_names(connection)
        connection.close()
        node.kill()
        node.start()
        wait_until(node.is_primary, "it is primary again")
        assert {"room", "new"} <= new_names(connection)


def fill(connection: DatabaseWrapper) -> None:
    for n in itertools.count():
        create(connection, f"a{n} {connection.in_atomic_block} {time.monotonic_ns()}")


# Other users.

AS_NOBODY = f"""
import os, tests.support.project.models, litefs_django.db.backends.sqlite3.opening
from django.db import OperationalError, connection
from litefs_django.db.backends.sqlite3 import cursor
from tests.support.project.models import Author
# What is read late is read now: nobody else may enter the directory of this Python's packages.
import django.db.models.sql.compiler
try:
    Author.objects.count()
except OperationalError:
    pass
connection.close()
os.setgroups([]); os.setgid({NOBODY}); os.setuid({NOBODY})
"""
NOBODY_WRITES = (
    AS_NOBODY
    + """
Author.objects.create(name=f"nobody {os.getpid()}")
with connection.cursor() as cursor:
    cursor.execute("BEGIN IMMEDIATE")
    Author.objects.create(name=f"nobody, too {os.getpid()}")
    cursor.execute("COMMIT")
print(Author.objects.count())
"""
)
NOBODY_IS_REFUSED = (
    AS_NOBODY
    + """
try:
    Author.objects.create(name="refused")
except OperationalError as error:
    print(error)
"""
)
NOBODY_RUNS_COMMANDS = (
    "from litefs_django.management.commands import litefs_import, litefs_migrate\n"
    + AS_NOBODY
    + """
from django.core.management import CommandError, call_command
for command, arguments in [(litefs_migrate, []), (litefs_migrate, ["--check"]), (litefs_import, ["default", "file"])]:
    try:
        call_command(command.Command(), *arguments)
    except CommandError as error:
        print(error)
"""
)


@pytest.fixture
def open_directory() -> Iterator[Path]:
    """A directory that every user may enter, unlike tmp_path."""
    with tempfile.TemporaryDirectory(prefix="litefs-test-") as directory:
        Path(directory).chmod(0o755)
        yield Path(directory)


as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")


@pytest.mark.slow
@as_root
def test_another_user_reads_and_writes(open_directory: Path, django_connection: DjangoConnections) -> None:
    with Cluster(open_directory, 1, bare=True, ALLOW_OTHER=True) as cluster:
        (node,) = cluster.nodes
        connection = django_connection(node)
        make_library(connection)
        assert run_python(node, NOBODY_WRITES) == f"{AUTHORS + 2}\n"
        for lock in node.settings.run_path.glob("*"):
            if lock.is_file():
                lock.unlink()
        message = run_python(node, NOBODY_IS_REFUSED)
        assert "Cannot write: the lock file" in message
        assert "Permission denied" in message
        assert 'LITEFS["RUN_PATH"]' in message
        create(connection)
        assert authors(connection).count() == AUTHORS + 3
        assert run_python(node, NOBODY_WRITES) == f"{AUTHORS + 5}\n"


@as_root
def test_another_user_may_not_enter_the_mount(open_directory: Path) -> None:
    with Cluster(open_directory, 1, bare=True, ALLOW_OTHER=False) as cluster:
        node = cluster.primary
        message = run_python(node, NOBODY_IS_REFUSED)
        assert f"User {NOBODY} has no access to {node.mount}" in message
        assert "fuse.allow-other" in message
        # Without waiting, since this does not change by itself.
        messages = run_python(node, NOBODY_RUNS_COMMANDS).splitlines()
        assert len(messages) == 3
        assert all(line.startswith(f"User {NOBODY} has no access to {node.mount}. Use the user") for line in messages)


# Moments that a test cannot hit on a real LiteFS.


@pytest.mark.parametrize("who", ["node", "supervisor"])
def test_a_commit_before_litefs_is_killed_is_unknown(
    node: Node, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, who: str
) -> None:
    """LiteFS is killed between COMMIT and its confirmation, which is faked.

    The error is the same if no new connection can be opened.
    """
    litefs: Node | Supervisor = request.getfixturevalue(who)
    connection: DatabaseWrapper = request.getfixturevalue("connection")
    below: Any = raw(connection)
    confirm = below.transaction.confirmation.confirm

    def kill_first(*args: Any, **kwargs: Any) -> None:
        if node.is_running:
            litefs.kill()
        confirm(*args, **kwargs)

    monkeypatch.setattr(below.transaction.confirmation, "confirm", kill_first)
    hooks: list[int] = []
    with pytest.raises(CommitOutcomeUnknown) as caught, transaction.atomic(using=connection.alias):  # noqa: PT012
        create(connection)
        transaction.on_commit(lambda: hooks.append(1), using=connection.alias)
    assert caught.value.alias == connection.alias
    assert not hooks
    assert is_free(writer_lock(connection))
    litefs.start()
    connection.close_if_unusable_or_obsolete()
    assert new_names(connection) <= {"new"}
