"""A data migration on a site with several databases. The price is 5, and Django's own `migrate` makes it 500."""

from pathlib import Path
from textwrap import indent

import pytest

from tests.support.migrating_site import ITEM, MigratingSite, doubt_about

CODE = """
import os, shutil
from pathlib import Path
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from django.db import connection, connections, transaction
CENTS = models.F("price") * 100
SQL = "UPDATE shop_item SET price = price * 100"
def change(apps, editor):
    items = apps.get_model("shop", "Item").objects
"""
ROUTER = """
class Router:
    def allow_migrate(self, db, app_label, **hints):
        return db == "default"
DATABASE_ROUTERS = [Router()]
"""
UPDATE = "items.update(price=CENTS)"
OWN_UPDATE = "items.using(editor.connection.alias).update(price=CENTS)"
STOPPED_BEFORE = "CommandError: Migration shop.0002 was stopped, because it could change"
STOPPED = f"{STOPPED_BEFORE} database"
ORDERS = pytest.mark.parametrize("aliases", [("default", "other"), ("other", "default")], ids="-".join)


@pytest.fixture
def aliases() -> tuple[str, ...]:
    return ("default", "other")


@pytest.fixture
def shop(tmp_path: Path, aliases: tuple[str, ...]) -> MigratingSite:
    site = MigratingSite(tmp_path, aliases=aliases)
    site.write("shop.0001", ITEM)
    return site


def write(site: MigratingSite, body: str, operation: str = "m.RunPython(change)", *, atomic: bool = True) -> None:
    site.write("shop.0002", operation, "shop.0001", code=CODE + indent(body, "    "), atomic=atomic)


def configure(site: MigratingSite, text: str) -> None:
    with (site.path / "site_settings.py").open("a") as file:
        file.write(f"{text}\n")


def prices(site: MigratingSite) -> list[int]:
    return [site.price, *site.sql("SELECT price FROM shop_item", "other")]


@pytest.mark.exhaustive
@ORDERS
@pytest.mark.parametrize(("applied", "atomic"), [("0001", False), ("0002", True)])
def test_the_advised_router_finishes_it(shop: MigratingSite, applied: str, atomic: bool) -> None:
    write(shop, UPDATE, atomic=atomic)
    shop.manage("migrate", "shop", applied)
    assert "If 'other' needs no tables of the app 'shop', let allow_migrate()" in shop.migrate_and_fail()
    configure(shop, ROUTER)
    shop.migrate()
    assert shop.price == 500


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "body",
    [
        "with transaction.atomic(): items.create(price=495)",
        "connection.cursor().executemany(f'WITH t AS (SELECT %s) {SQL}', [[1]])",
        "connection.cursor().execute(f'{SQL} RETURNING id').fetchall()",
        "connection.cursor().executescript(SQL)",
        "connection.connection.execute(SQL)",
        "ThreadPoolExecutor().submit(items.update, price=CENTS).result()",
        f"with suppress(BaseException): editor.connection.vendor and {UPDATE}",
        f"items.using(editor.connection.alias).count()\n{UPDATE}",
    ],
)
def test_each_way_to_write(shop: MigratingSite, body: str) -> None:
    write(shop, body, "m.SeparateDatabaseAndState([m.RunPython(change)])", atomic=False)
    assert f"{STOPPED} 'default' twice" in shop.migrate_and_fail()
    assert shop.sql("SELECT sum(price) FROM shop_item") == [500]


def test_an_old_migration_that_reads_a_former_column(shop: MigratingSite) -> None:
    write(shop, "list(items.all())")
    shop.write("shop.0003", 'm.RenameField("Item", "price", "cents")', "shop.0002")
    assert STOPPED in shop.migrate_and_fail()


@pytest.mark.exhaustive
def test_a_stopped_operation_that_has_written_does_not_run_again(shop: MigratingSite) -> None:
    write(shop, f"{OWN_UPDATE}\nitems.create(price=1)", atomic=False)
    assert STOPPED in shop.migrate_and_fail()
    assert doubt_about(1) in shop.migrate_and_fail()
    assert prices(shop) == [500, 500]


@pytest.mark.slow
@pytest.mark.parametrize(
    "first",
    [
        "pass",
        "assert editor.connection.vendor",
        "items.using(editor.connection.alias).count()",
        "return editor.connection.vendor and connections['other'].cursor().executescript(SQL)",
    ],
)
def test_a_model_in_the_second_database(shop: MigratingSite, first: str) -> None:
    shop.migrate()
    write(shop, f"{first}\nitems.using('other').update(price=CENTS)")
    assert f"{STOPPED} 'other' twice" in shop.migrate_and_fail()
    assert prices(shop) == [5, 5]


@pytest.mark.exhaustive
@pytest.mark.parametrize("aliases", [("default", "other", "plain")])
@pytest.mark.parametrize("plain", ["default", "plain"])
def test_a_database_beside_litefs(shop: MigratingSite, plain: str) -> None:
    configure(shop, f"DATABASES[{plain!r}]['ENGINE'] = 'django.db.backends.sqlite3'")
    shop.manage("migrate", "--database=plain")
    write(shop, f"items.using({plain!r}).update(price=CENTS)")
    if plain == "default":
        shop.manage("migrate")
    assert f"{STOPPED} {plain!r} twice" in shop.migrate_and_fail()
    assert shop.sql("SELECT price FROM shop_item", plain) == [500]


@pytest.mark.exhaustive
@ORDERS
@pytest.mark.parametrize("only", ["default", "other"])
def test_code_that_runs_for_one_alias_changes_all(shop: MigratingSite, only: str) -> None:
    shop.migrate()
    both = f"{UPDATE}, items.using('other').update(price=CENTS)"
    body = f"if editor.connection.alias != {only!r}: return\nwith transaction.atomic(): {both}"
    write(shop, body)
    target = "other" if only == "default" else "default"
    assert f"change database {target!r} only if that alias is {target!r}." in shop.migrate_and_fail()
    assert prices(shop) == [5, 5]

    shop.sql("DELETE FROM django_migrations WHERE name = '0002'", target)
    configure(shop, ROUTER.replace('db == "default"', 'db == hints.get("only", db)'))
    write(shop, body, f"m.RunPython(change, hints={{'only': {only!r}}})")
    shop.migrate()
    assert prices(shop) == [500, 500]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("body", "hints", "expected"),
    [
        (f"items.count()\n{OWN_UPDATE}", {}, [500, 500]),
        ("items.filter(price=5).update(price=CENTS)", {}, [500, 5]),
        ("editor.execute('SELECT 1')\nitems.update(price=500)", {"litefs_repeatable": True}, [500, 5]),
    ],
)
def test_harmless_code(shop: MigratingSite, body: str, hints: dict[str, bool], expected: list[int]) -> None:
    write(shop, body, f"m.RunPython(change, hints={hints})")
    shop.migrate()
    assert prices(shop) == expected


@pytest.mark.slow
def test_two_runs_that_change_the_second_database(shop: MigratingSite) -> None:
    shop.migrate()
    write(shop, f"{OWN_UPDATE}\nif editor.connection.alias == 'default': items.using('other').update(price=7)")
    assert f"{STOPPED} 'other' twice" in shop.migrate_and_fail()
    assert prices(shop) == [5, 5]


@pytest.mark.slow
def test_tenants_share_the_cache_and_the_uploads(shop: MigratingSite) -> None:
    configure(shop, "CACHES = {'default': {'BACKEND': 'litefs_django.cache.DatabaseCache', 'LOCATION': 'cached'}}")
    configure(shop, "INSTALLED_APPS += ['litefs_django.files']")
    shop.manage("createcachetable")
    lines = [
        "import io, django.core.cache as caching, litefs_django.files.storage as files",
        "caching.cache.set('key', 1)",
        "files.DatabaseStorage().save(editor.connection.alias, io.BytesIO(b'logo'))",
    ]
    write(shop, "\n".join([*lines, OWN_UPDATE]))
    shop.migrate()
    assert prices(shop) == [500, 500]


@ORDERS
def test_backwards(shop: MigratingSite) -> None:
    write(shop, UPDATE, "m.RunPython(m.RunPython.noop, change)")
    ended = shop.run("call_command('litefs_migrate')\ntasks.unapply(['shop.0001'], 'copies')")
    assert ended.returncode == 0, ended.stderr
    assert prices(shop) == [500, 5]
    assert shop.sql("SELECT name FROM django_migrations WHERE app = 'shop'", "other") == ["0001"]


@pytest.mark.exhaustive
def test_backwards_no_work_of_a_tenant_is_skipped(shop: MigratingSite) -> None:
    write(shop, f"items.create(price=1)\n{OWN_UPDATE}", "m.RunPython(m.RunPython.noop, change)")
    ended = shop.run("call_command('litefs_migrate')\ntasks.unapply(['shop.0001'], 'copies')")
    assert "DeployError: Unapplying shop.0002 failed: RepeatedMigration" in ended.stderr
    assert shop.sql("SELECT price FROM shop_item") == [500, 100]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "change",
    ["file.rename(f'{file}x')", "file.write_text(file.read_text() + 'x')", "file.unlink()", "shutil.rmtree('media')"],
)
def test_an_old_migration_changes_no_file_again(shop: MigratingSite, change: str) -> None:
    write(shop, f"for file in list(Path('media').glob('*')):\n    with suppress(Exception): {change}")
    shop.manage("migrate")
    upload = shop.path / "media" / "upload"
    upload.parent.mkdir()
    upload.write_text("kept")
    assert f"{STOPPED_BEFORE} the file" in shop.migrate_and_fail()
    assert upload.read_text() == "kept"


@pytest.mark.exhaustive
def test_files_that_each_run_may_change(shop: MigratingSite) -> None:
    lines = [
        "import logging, tempfile",
        "logging.FileHandler('log').close()",
        "Path(tempfile.mkstemp(dir='.')[1]).rename('scratch').unlink()",
        "shutil.rmtree(tempfile.mkdtemp(dir='.'))",
        "Path('last').write_text(editor.connection.alias)",
    ]
    write(shop, "\n".join(lines))
    shop.migrate()
    assert (shop.path / "last").read_text() == "other"


def test_the_code_is_called_once_for_each_database(shop: MigratingSite) -> None:
    """An open file stands for a connection to a queue: Python reports neither use."""
    lines = [
        "if not hasattr(change, 'calls'): change.calls = open('calls', 'a')",
        "print(editor.connection.alias, file=change.calls, flush=True)",
        f"if editor.connection.alias != 'default': {UPDATE}",
    ]
    write(shop, "\n".join(lines))
    assert f"{STOPPED} 'default' twice" in shop.migrate_and_fail()
    assert (shop.path / "calls").read_text().split() == ["default", "other"]
    assert prices(shop) == [5, 5]


def test_a_trial_still_refuses_to_attach_a_real_file(shop: MigratingSite) -> None:
    attach = "with suppress(Exception): connections[alias].cursor().execute(\"ATTACH 'real' AS real\")"
    write(shop, f"alias = editor.connection.alias\n{attach}")
    ended = shop.run(f"""
        from contextlib import suppress
        from litefs_django.deploy.isolation import rules, stand_ins
        pathlib.Path("trial").mkdir()
        isolation = rules.Isolation(pathlib.Path("trial"))
        stand_ins.StandIns(isolation, is_confined=False).install()
        call_command("litefs_migrate")
        alias = "other"
        {attach}
    """)
    assert ended.returncode == 0, ended.stderr
    assert not (shop.path / "real").exists()
