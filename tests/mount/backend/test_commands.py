"""Django's commands and test runner with databases on the mount."""

from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.commands import fail_with_traceback, succeed
from tests.support.connections import run_python
from tests.support.plain import select
from tests.support.requirements import require_program

pytestmark = pytest.mark.slow

COMMANDS = """
import io, json, os
from pathlib import Path
from datetime import datetime, timezone
from django.conf import settings
from django.contrib.auth.models import Permission, User
from django.contrib.sessions.models import Session
from django.core.management import call_command
from django.db import connection

directory = Path({directory!r})
call_command("migrate", verbosity=0)
call_command("migrate", "auth", "0010", verbosity=0)
call_command("migrate", verbosity=0)
User.objects.bulk_create(User(username=f"user{{n}}") for n in range(100))
call_command("dumpdata", "auth.user", output=str(directory / "users.json"), verbosity=0)
assert len(json.loads((directory / "users.json").read_text())) == 100

permissions = Permission.objects.count()
call_command("flush", interactive=False, verbosity=0)
assert not User.objects.exists()
assert Permission.objects.count() == permissions

call_command("loaddata", str(directory / "users.json"), verbosity=0)
assert User.objects.count() == 100

models = io.StringIO()
call_command("inspectdb", stdout=models)
assert "class AuthUser(models.Model):" in models.getvalue()

settings.CACHES = {{"default": {{"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "cache"}}}}
call_command("createcachetable", verbosity=0)
from django.core.cache import cache
cache.set("key", "value")
assert cache.get("key") == "value"

expiry = datetime(2020, 1, 1, tzinfo=timezone.utc)
Session.objects.create(session_key="old", session_data="", expire_date=expiry)
Session.objects.create(session_key="new", session_data="", expire_date=expiry.replace(year=2999))
call_command("clearsessions")
assert [session.pk for session in Session.objects.all()] == ["new"]
call_command("check", database=["default"], verbosity=0)
"""


def test_django_s_commands(shared_pair: Cluster, tmp_path: Path) -> None:
    run_python(shared_pair.primary, COMMANDS.format(directory=str(tmp_path)), "commands.sqlite3")
    shared_pair.wait_equal("commands.sqlite3")
    for node in shared_pair.nodes:
        assert select(node.database("commands.sqlite3"), "SELECT count(*) FROM auth_user") == [100]
        assert select(node.database("commands.sqlite3"), "SELECT session_key FROM django_session") == ["new"]


def test_dbshell(shared_pair: Cluster) -> None:
    require_program("sqlite3")
    shell = "from django.core.management import call_command\ncall_command('dbshell', '--', '{}')"
    primary, replica = shared_pair.nodes
    run_python(primary, shell.format("CREATE TABLE t (x)"), "shell.sqlite3")
    run_python(primary, shell.format("INSERT INTO t VALUES (7)"), "shell.sqlite3")
    assert run_python(primary, shell.format("PRAGMA cache_spill"), "shell.sqlite3") == "0\n"
    shared_pair.wait_equal("shell.sqlite3")
    for node in (primary, replica):
        assert run_python(node, shell.format("SELECT x FROM t"), "shell.sqlite3") == "7\n"
    with pytest.raises(AssertionError, match="attempt to write a readonly database"):
        run_python(replica, shell.format("INSERT INTO t VALUES (8)"), "shell.sqlite3")
    with pytest.raises(AssertionError, match="has not been replicated"):
        run_python(replica, shell.format("SELECT 1"), "absent.sqlite3")
    assert not primary.database("absent.sqlite3").exists()


TESTS = """
from django.contrib.auth.models import User
from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase

class Tests:
    def test_write(self):
        assert str(connection.settings_dict["NAME"]).startswith({mount!r}), connection.settings_dict["NAME"]
        assert connection.is_on_litefs
        assert connection.cursor().execute("PRAGMA journal_mode").fetchone() == ("wal",)
        User.objects.create(username="new")
        with transaction.atomic():
            User.objects.create(username="newer")
        self.assertEqual(User.objects.filter(username__startswith="new").count(), 2)

    test_again = test_write
    test_and_again = test_write

class A(Tests, TestCase): pass
class B(Tests, TestCase): pass
class C(Tests, TransactionTestCase): pass
"""

RUN = """
import multiprocessing, sys, warnings
from django.conf import settings
# Threads of SQLite's helper, where Python warns of the fork that Django makes.
warnings.simplefilter("ignore", DeprecationWarning)
# With Python's default method, Django copies the clones into memory.
multiprocessing.set_start_method("fork")
sys.path.insert(0, {directory!r})
settings.DATABASES["default"].setdefault("TEST", {{}})["NAME"] = {name!r}
from django.db import connection
assert connection.creation.test_db_signature() == ({path!r}, {name!r})
from django.test.runner import DiscoverRunner
runner = DiscoverRunner(parallel={parallel}, verbosity=2, interactive=False, keepdb={keepdb})
sys.exit(runner.run_tests(["on_the_mount"]))
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("parallel", [1, 2])
def test_test_databases_on_the_mount(shared_pair: Cluster, tmp_path: Path, parallel: int) -> None:
    node = shared_pair.primary
    (tmp_path / "on_the_mount.py").write_text(TESTS.format(mount=str(node.mount)))
    name = f"test{parallel}.sqlite3"
    path = str(node.database("project.sqlite3"))
    for keepdb in (False, True, True):
        code = RUN.format(directory=str(tmp_path), path=path, parallel=parallel, name=name, keepdb=keepdb)
        run_python(node, code, "project.sqlite3")
        there = {file.name for file in node.mount.glob(f"test{parallel}*.sqlite3")}
        assert len(there) == (0 if not keepdb else 1 if parallel == 1 else 3)
    assert not node.database("project.sqlite3").exists()


@pytest.mark.exhaustive
def test_test_database_in_memory_after_a_query(shared_pair: Cluster) -> None:
    """For example, a query in AppConfig.ready()."""
    run_python(
        shared_pair.primary,
        "from django.db import connection\n"
        "connection.cursor().execute('SELECT 1')\n"
        "name = connection.settings_dict['NAME']\n"
        "connection.creation.create_test_db(verbosity=0)\n"
        "connection.cursor().execute('SELECT 1')\n"
        "connection.creation.destroy_test_db(name, verbosity=0)\n",
        "queried.sqlite3",
    )


CREATE = "createsuperuser", "--noinput", "--username=ada", "--email=ada@example.com"
SHOUT = """
from django.db import connection
with connection.cursor() as cursor:
    print(*cursor.execute("SELECT shout(username) FROM auth_user").fetchone())
assert connection.features.can_shout and connection.ops.shout_function
assert connection.connection.find_queue is None  # the connection of a group would lack the function
"""


@pytest.mark.exhaustive
def test_a_backend_that_extends_this_one(pair: Cluster, tmp_path: Path) -> None:
    for node in pair.nodes:
        node.django["DATABASE"] = {"ENGINE": "tests.support.project.extended_backend"}
    primary, replica = pair.nodes
    succeed(primary, "litefs_migrate")
    succeed(replica, "litefs_migrate")
    assert "Run this command on the primary, 'node1'" in fail_with_traceback(replica, *CREATE)
    succeed(primary, *CREATE)
    pair.wait_equal()
    succeed(replica, "litefs_export", "default", tmp_path / "copy")
    succeed(primary, "litefs_import", "default", tmp_path / "copy", "--noinput")
    pair.wait_equal()
    assert run_python(replica, SHOUT) == "ADA\n"
