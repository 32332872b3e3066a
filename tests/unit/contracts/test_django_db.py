"""Django's own SQLite backend, migrations and database cache."""

import sqlite3
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock, patch

import pytest
from django.core.cache.backends.db import DatabaseCache
from django.core.management import call_command
from django.core.management.commands import migrate
from django.db import connections, migrations, models, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.sqlite3.base import DatabaseWrapper
from django.db.backends.utils import CursorWrapper
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ProjectState
from django.db.models.signals import post_migrate, pre_migrate
from django.test import TestCase, override_settings
from django.utils import timezone
from pytest_django import DjangoDbBlocker

from tests.unit.contracts import spy


@pytest.fixture
def plain(tmp_path: Path, django_db_blocker: DjangoDbBlocker) -> Iterator[Any]:
    """The default connection, with Django's backend."""
    ours = connections["default"]
    name = str(tmp_path / "db.sqlite3")
    changes = {"ENGINE": "django.db.backends.sqlite3", "NAME": name, "TEST": {"NAME": name, "MIRROR": None}}
    plain = DatabaseWrapper(ours.settings_dict | changes)
    connections["default"] = plain
    with django_db_blocker.unblock():
        yield plain
        plain.close()
    connections["default"] = ours


@pytest.mark.parametrize("end", ["_commit", "_rollback"])
def test_atomic_calls_the_steps(plain: Any, end: str) -> None:
    with (
        spy(DatabaseWrapper, "_start_transaction_under_autocommit") as began,
        spy(DatabaseWrapper, end) as ended,
        transaction.atomic(),
    ):
        assert plain.connection.in_transaction
        transaction.set_rollback(end == "_rollback")
    began.assert_called_once_with(plain)
    ended.assert_called_once_with(plain)


def test_only_these_methods_open_and_close(plain: Any) -> None:
    with patch.object(BaseDatabaseWrapper, "connect"):
        plain.ensure_connection()
    assert plain.connection is None
    plain.ensure_connection()
    raw: Any = plain.connection
    with patch.object(plain, "_close"):
        plain.close()
    assert raw.execute("SELECT 1").fetchall() == [(1,)]
    raw.close()


@pytest.mark.parametrize("method", ["execute", "executemany"])
def test_statements_pass_the_private_methods(plain: Any, method: str) -> None:
    with patch.object(CursorWrapper, f"_{method}") as private, plain.cursor() as cursor:
        assert getattr(cursor, method)("no SQL", [1]) is private.return_value
    assert private.call_args.args[:2] == ("no SQL", [1])


def test_procedures_pass_no_execute_wrapper(plain: Any) -> None:
    driver = Mock()
    with plain.execute_wrapper(Mock(side_effect=AssertionError)):
        plain.make_debug_cursor(driver).callproc("name")
    driver.callproc.assert_called_once_with("name")


def test_thread_sharing(plain: Any) -> None:
    assert plain._thread_sharing_count == 0
    plain.inc_thread_sharing()
    assert plain._thread_sharing_count == 1


def test_commit_hooks_can_be_postponed(plain: Any) -> None:
    hook = Mock()
    with transaction.atomic(), transaction.atomic():
        transaction.on_commit(hook)
        hooks = plain.run_on_commit
        assert hooks == [(set(plain.savepoint_ids), hook, False)]
        plain.run_on_commit = []
    hook.assert_not_called()
    plain.commit()
    assert plain.run_commit_hooks_on_set_autocommit_on
    plain.run_on_commit = hooks
    plain.set_autocommit(True)
    hook.assert_called_once_with()


def test_one_module_registers_all_functions(plain: Any) -> None:
    callers = []

    class Connection(sqlite3.Connection):
        def create_function(self, *args: Any, **kwargs: Any) -> None:
            callers.append(sys._getframe(1).f_globals["__name__"])

    plain.get_new_connection(plain.get_connection_params() | {"factory": Connection}).close()
    (module,) = set(callers)
    assert module == "django.db.backends.sqlite3._functions"
    other = MagicMock()
    import_module(module).register(other)
    assert other.create_function.called


def test_test_databases(plain: Any) -> None:
    assert plain.creation._get_test_db_name() == plain.settings_dict["TEST"]["NAME"]
    with patch.object(plain.creation, "_get_test_db_name", return_value=":memory:"):
        assert plain.creation._create_test_db(0, True) == ":memory:"
    with patch.object(plain.creation, "_clone_test_db") as clone:
        plain.creation.clone_test_db("1", verbosity=0, keepdb=True)
    clone.assert_called_once_with("1", 0, True)


def test_blocks_of_a_test_case_are_marked(plain: Any) -> None:
    case: Any = TestCase
    blocks = case._enter_atomics()
    with transaction.atomic():
        marks = [block._from_testcase for block in plain.atomic_blocks]
    case._rollback_atomics(blocks)
    assert marks == [True, False]


def test_altering_a_table_differs_from_deleting_it(plain: Any) -> None:
    migration = migrations.Migration("first", "shop")
    vars(migration)["operations"] = [
        migrations.CreateModel("Item", [("size", models.IntegerField())]),
        migrations.AlterField("Item", "size", models.TextField()),
        migrations.DeleteModel("Item"),
    ]
    with spy(plain.SchemaEditorClass, "delete_model") as delete, plain.schema_editor() as editor:
        migration.apply(ProjectState(), editor)
        editor.deferred_sql.append("CREATE TABLE later (a)")
    assert [call.kwargs for call in delete.call_args_list] == [{"handle_autom2m": False}, {}]
    assert plain.introspection.table_names() == ["later"]


def test_only_run_python_itself_reads_the_connection(plain: Any) -> None:
    readers = set()
    editor = plain.schema_editor()

    def get_attribute(self: object, name: str) -> Any:
        if name == "connection":
            readers.add(sys._getframe(1).f_globals["__name__"])
        return object.__getattribute__(self, name)

    editor.__class__ = type("Editor", (type(editor),), {"__getattribute__": get_attribute})
    migrations.RunPython(Mock()).database_forwards("shop", editor, ProjectState(), ProjectState())
    assert readers == {migrations.RunPython.__module__}


def test_the_steps_of_migrate(plain: Any) -> None:
    steps = Mock()

    class Command(migrate.Command):
        def migration_progress_callback(self, action: str, migration: Any = None, fake: bool = False) -> None:
            getattr(steps, action)()
            if action == "apply_start":
                migration.operations = [migrations.RunPython(steps.operation)]

    with (
        patch.object(pre_migrate, "send", steps.before),
        patch.object(post_migrate, "send", steps.after),
        spy(MigrationExecutor, "apply_migration") as apply,
    ):
        call_command(Command(), "sessions", verbosity=0)
    names = dict.fromkeys(name for name, *_ in steps.method_calls if not name.startswith("render"))
    assert list(names) == ["before", "apply_start", "operation", "apply_success", "after"]
    assert str(apply.call_args.args[2]) == "sessions.0001_initial"


def test_migrate_takes_another_plan(plain: Any) -> None:
    class Executor(MigrationExecutor):
        def migration_plan(self, targets: Any, clean_start: bool = False) -> Any:
            return super().migration_plan([("sessions", "0001_initial"), ("contenttypes", "0001_initial")], clean_start)

    with (
        patch.object(migrate, "MigrationExecutor", Executor),
        patch.object(migrate, "emit_post_migrate_signal") as emit,
    ):
        call_command(migrate.Command(), verbosity=0)
    emit.assert_called_once()
    applied = plain.connection.execute("SELECT app FROM django_migrations ORDER BY id").fetchall()
    assert applied == [("sessions",), ("contenttypes",)]


def test_the_graph_follows_the_loaded_migrations() -> None:
    class Loader(MigrationLoader):
        def load_disk(self) -> None:
            super().load_disk()
            vars(self.disk_migrations["sessions", "0001_initial"])["dependencies"] = [("auth", "0001_initial")]

    assert ("auth", "0001_initial") in Loader(None).graph.forwards_plan(("sessions", "0001_initial"))


def test_the_database_cache(plain: Any) -> None:
    configured = {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "entries"}
    with override_settings(CACHES={"default": configured}):
        call_command("createcachetable")
    cache: Any = DatabaseCache("entries", {"OPTIONS": {"MAX_ENTRIES": 1, "CULL_FREQUENCY": 2}})
    assert (cache._table, cache._max_entries) == ("entries", 1)
    with spy(DatabaseCache, "_base_set") as write:
        cache.set("a", 1, 60)
        cache.touch("a", 60)
        cache.add("b", 2, 60)
    expected = [("set", ":1:a", 1, 60), ("touch", ":1:a", None, 60), ("add", ":1:b", 2, 60)]
    assert [call.args[1:] for call in write.call_args_list] == expected
    with plain.cursor() as cursor:
        cache._cull("default", cursor, timezone.now(), 2)
    assert cache.get_many(["a", "b"]) == {"b": 2}
