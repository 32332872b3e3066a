"""The tasks around a rollback, on plain files. tests/mount/commands/test_migrate.py adds LiteFS."""

import json
import re
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import django
import pytest

from litefs_django.deploy.rollout import rollback
from tests.support.migrating_site import ITEM, TIMES_100, MigratingSite, doubt_about

NOTE = 'm.AddField("Item", "note", models.TextField(null=True))'
STARS = 'm.AddField("Item", "stars", models.IntegerField(default=0))'
APPLIED = "SELECT app || '.' || name FROM django_migrations WHERE app NOT IN ('auth', 'contenttypes') ORDER BY 1"
NULLABLE = 'm.AlterField("Item", "price", models.IntegerField(null=True))'
RENAME = 'm.RenameModel("Item", "Thing")'
# The copy, the server and the estimate need a machine, so they are fakes.
REHEARSE = """
    import shutil
    from litefs_django.deploy.on_machine import rehearsal
    def migrate(site):
        site.is_migrated = True
        connections.close_all()
        connections["default"].settings_dict["NAME"] = "copy/default.sqlite3"
        call_command("litefs_migrate", verbosity=0)
    copies.names = lambda: {"default": "default.sqlite3"}
    copies.export = lambda path, **_: (path.mkdir(), shutil.copy("default.sqlite3", path))
    vars(rehearsal).update(_DIRECTORY=pathlib.Path("copy"), _request_time=int)
    rehearsal.IsolatedSite.migrate = migrate
    rehearsal.IsolatedSite.find_flaws = lambda *_: {}
    print(json.dumps(tasks.rehearse("", "", "")))
"""


@pytest.fixture
def shop(tmp_path: Path) -> MigratingSite:
    site = MigratingSite(tmp_path)
    site.write("shop.0001", ITEM)
    return site


def plan(site: MigratingSite, *known: str) -> Any:
    return site.value(f"tasks.plan_way_back({['shop.0001', *known]})")


def unapply(site: MigratingSite, *known: str, before: str = "") -> str:
    """Return the last error, "" after a success."""
    contrib = "[it for it in tasks.migrations.known_migrations() if it.startswith(('auth', 'content'))]"
    ended = site.run(f"{before}\ntasks.unapply({['shop.0001', *known]} + {contrib}, 'copies')")
    return (ended.stderr.rpartition("DeployError: ")[2] or "killed") if ended.returncode else ""


@pytest.mark.slow
def test_migrations_that_stay_applied_are_named(shop: MigratingSite) -> None:
    shop.write("shop.0002", NOTE, "shop.0001")
    shop.migrate()
    answers = {
        ("old", "known_migrations"): ["shop.0001"],
        ("new", "known_migrations"): ["shop.0001", "shop.0002"],
        ("new", "plan_way_back"): plan(shop),
    }
    way = rollback.compare(lambda *key, **_: answers[key], Mock(), ["new"], ["new"], "old")[0]
    assert (way.names, way.kept) == ([], ["shop.0002"])


@pytest.mark.exhaustive
def test_a_table_that_returns_continues_with_its_ids(shop: MigratingSite) -> None:
    shop.write("shop.0002", 'm.CreateModel("Order", [("id", models.AutoField(primary_key=True))])', "shop.0001")
    shop.migrate()
    shop.sql("INSERT INTO shop_order VALUES (7)")
    assert not unapply(shop)
    shop.migrate()
    shop.sql("INSERT INTO shop_order DEFAULT VALUES")
    assert shop.sql("SELECT id FROM shop_order") == [8]


@pytest.mark.exhaustive
def test_own_code_and_warnings(shop: MigratingSite) -> None:
    shop.write("shop.0002", STARS, "shop.0001")
    shop.write("shop.0003", 'm.SeparateDatabaseAndState([m.RunSQL("SELECT 1", m.RunSQL.noop)])', "shop.0002")
    shop.write("shop.0004", NOTE.replace("m.AddField", "Mine"), "shop.0003", code="class Mine(m.AddField): pass")
    shop.write("shop.0005", "m.RunPython(m.RunPython.noop, m.RunPython.noop)", "shop.0004")
    shop.migrate()
    found = plan(shop)
    assert found["names"] == ["shop.0005", "shop.0004", "shop.0003", "shop.0002"]
    assert (found["own_code"], found["obstacles"]) == (found["names"][:3], [])
    assert ["shop.0003" in each for each in found["warnings"]] == [True]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("earlier", "first", "is_obstacle"), [("", NOTE, False), ("", STARS, True), (STARS, NOTE, True)]
)
def test_a_partly_applied_migration(shop: MigratingSite, earlier: str, first: str, is_obstacle: bool) -> None:
    shop.write("shop.0002", earlier, "shop.0001")
    shop.write("shop.0003", f'{first}, m.RunSQL("SELECT typo")', "shop.0002", atomic=False)
    shop.migrate_and_fail()
    expected = [True] if is_obstacle else []
    assert ["shop.0003 is partly applied" in each for each in plan(shop)["obstacles"]] == expected
    if earlier:
        error = unapply(shop)
        assert "shop.0003 is partly applied" in error
        shop.manage("litefs_migrate", "--record", re.findall(r"--record (\S+) 0", error)[0], "0")
        assert plan(shop)["obstacles"] == []


@pytest.mark.exhaustive
def test_a_partly_unapplied_migration(shop: MigratingSite) -> None:
    failing = 'm.RunSQL("SELECT 1", "UPDATE shop_item SET price = price + 1; SELECT typo")'
    shop.write("shop.0002", f"{NOTE}, {failing}, {TIMES_100}", "shop.0001", atomic=False)
    shop.migrate()
    assert unapply(shop).startswith("Unapplying shop.0002 failed: OperationalError: no such column: typo")
    error = unapply(shop)
    assert doubt_about(2) in error
    assert "Finish the rollback" in shop.migrate_and_fail()
    fakes = "tasks.run_checks = lambda **_: []; tasks.is_litefs_mounted = lambda _: True"
    fakes += "\nfrom unittest.mock import Mock; tasks.site_conf.read = tasks.mount_shared = Mock()"
    trial = shop.run(f"{fakes}\ntasks.trial('', '', '')")
    assert "DeployError: Migration shop.0002 is partly unapplied" in trial.stderr
    shop.manage("litefs_migrate", "--record", re.findall(r"--record (\S+) COUNT", error)[0], "1")
    assert plan(shop)["names"] == ["shop.0002"]
    assert not unapply(shop)
    assert (shop.price, shop.sql(APPLIED)) == (6, ["shop.0001"])


@pytest.mark.exhaustive
def test_a_branch_and_a_squashed_migration_of_both_releases(shop: MigratingSite) -> None:
    shop.write("shop.0002", STARS, "shop.0001")
    shop.write("shop.0001_squashed", f"{ITEM}, {STARS}", replaces=[("shop", "0001"), ("shop", "0002")])
    shop.write("blog.0001", "")
    shop.write("blog.0002_old", "", "blog.0001")
    shop.write("blog.0002_new", "", "blog.0001", "shop.0001_squashed")
    shop.write("blog.0003_merge", "", "blog.0002_old", "blog.0002_new")
    shop.migrate()
    assert not unapply(shop, "blog.0001", "blog.0002_old")
    assert shop.sql(APPLIED) == ["blog.0001", "blog.0002_old", "shop.0001"]
    assert shop.sql("SELECT name FROM pragma_table_info('shop_item')") == ["id", "price"]


@pytest.mark.slow
def test_the_first_complete_copy_stays(shop: MigratingSite) -> None:
    shop.write("shop.0002", STARS, "shop.0001")
    shop.migrate()
    dying = "copies.export = lambda directory: (export(directory), os._exit(9))"
    assert unapply(shop, before=dying) == "killed"
    assert not (shop.path / "copies").exists()
    assert not unapply(shop)
    assert not unapply(shop, before=dying)
    assert [each.name for each in shop.path.glob("copies*")] == ["copies"]


@pytest.mark.exhaustive
def test_a_kill_after_each_commit(tmp_path: Path) -> None:
    shop = MigratingSite(tmp_path, aliases=("default", "other"))
    shop.write("shop.0001", ITEM)
    shop.write("shop.0002", f"{STARS}, {TIMES_100}", "shop.0001", atomic=False)
    shop.write("blog.0001_squashed", TIMES_100, "shop.0002", replaces=[("blog", "0001"), ("blog", "0002")])
    shop.migrate()
    assert not unapply(shop, before="keep_each_commit()")
    for number in shop.interruptions():
        assert not unapply(shop)
        for alias in ("default", "other"):
            assert (shop.sql("SELECT price FROM shop_item", alias), shop.sql(APPLIED, alias)) == ([5], ["shop.0001"]), (
                number
            )
    assert number > 8


@pytest.mark.exhaustive
@pytest.mark.parametrize("reuses_name", [False, True])
def test_a_renamed_model(tmp_path: Path, reuses_name: bool) -> None:
    """Its content type and permissions return to the older release, and go on to the next one."""
    site = MigratingSite(tmp_path, has_auth=True)
    post = 'm.CreateModel("Post", [("id", models.AutoField(primary_key=True))])'
    site.write("blog.0001", post)
    site.migrate()
    (id,) = site.sql("SELECT id FROM django_content_type WHERE model = 'post'")
    model = f"SELECT model FROM django_content_type WHERE id = {id}"
    permissions = f"SELECT id || codename FROM auth_permission WHERE content_type_id = {id}"
    older = set(site.sql(permissions))
    site.write("blog.0002", f'm.RenameModel("Post", "Article"), {post if reuses_name else ""}', "blog.0001")
    site.migrate()
    newer = set(site.sql(permissions))
    receiver = "django.db.models.signals.post_migrate.connect(lambda **kwargs: 1 / 0, weak=False)"
    assert not unapply(site, "blog.0001", before=receiver)
    assert site.sql(model) == ["post"]
    assert set(site.sql(permissions)) >= older
    site.migrate()
    assert (site.sql(model), set(site.sql(permissions))) == (["article"], newer)


@pytest.mark.slow
def test_only_a_conflict_of_permissions_lets_a_rollback_continue(tmp_path: Path) -> None:
    site = MigratingSite(tmp_path, has_auth=True)
    site.write("shop.0001", ITEM)
    site.write("shop.0002", RENAME, "shop.0001")
    site.migrate()
    failing_receiver = (
        "def fail(sender, **kwargs):\n"
        "    if sender.__name__ == 'Permission': raise RuntimeError('no audit log')\n"
        "django.db.models.signals.pre_save.connect(fail)"
    )
    if django.VERSION < (6, 1):
        # It renames no permissions.
        assert not unapply(site, before=failing_receiver)
        return
    assert "RuntimeError: no audit log" in unapply(site, before=failing_receiver)
    assert site.sql(APPLIED) == ["shop.0001", "shop.0002"]

    site.sql("UPDATE auth_permission SET codename = 'add_item' WHERE codename = 'view_thing'")
    assert not unapply(site, before="import logging; logging.basicConfig(filename='log')")
    assert site.sql(APPLIED) == ["shop.0001"]
    assert "'add_thing' to 'add_item'" in (tmp_path / "log").read_text()


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("operations", "is_lost"),
    [
        (STARS, True),
        (f"{NULLABLE}, {RENAME}", True),
        (NOTE.replace("null=True", "default=''"), True),
        (f"{NOTE.replace('note', 'more')}, {RENAME}", False),
    ],
)
def test_a_later_release_lacks_a_migration_that_stays(shop: MigratingSite, operations: str, is_lost: bool) -> None:
    file = shop.write("shop.0002_note", NOTE, "shop.0001")
    shop.migrate()
    file.unlink()
    shop.write("shop.0002_fix", operations, "shop.0001")
    found = json.loads(shop.run(REHEARSE).stdout)
    assert (found["lost_columns"], found["unknown"]) == (["shop_item.note"] if is_lost else [], ["shop.0002_note"])


@pytest.mark.exhaustive
def test_an_untried_migration_endangers_each_leftover_column(shop: MigratingSite) -> None:
    file = shop.write("shop.0002_note", NOTE, "shop.0001")
    shop.migrate()
    file.unlink()
    shop.write("shop.0002_stars", STARS, "shop.0001")
    untried = REHEARSE.replace("site.is_migrated = True", "site.is_migrated = False; return")
    assert json.loads(shop.run(untried).stdout)["lost_columns"] == ["shop_item.note"]


@pytest.mark.exhaustive
def test_a_release_may_drop_its_own_columns(shop: MigratingSite) -> None:
    forget = 'm.SeparateDatabaseAndState(state_operations=[m.RemoveField("Item", "note")])'
    shop.write("shop.0002", f"{NOTE}, {forget}", "shop.0001")
    shop.migrate()
    shop.sql("INSERT INTO django_migrations VALUES (99, 'shop', '0000_deleted', '2026-01-01')")
    shop.write("shop.0003", f'{STARS}, m.RemoveField("Item", "price")', "shop.0002")
    assert json.loads(shop.run(REHEARSE).stdout)["lost_columns"] == []


@pytest.mark.exhaustive
def test_nothing_is_unapplied_beneath_a_migration_that_stays(shop: MigratingSite) -> None:
    shop.write("shop.0002", NULLABLE, "shop.0001")
    file = shop.write("blog.0001", "", "shop.0002")
    shop.migrate()
    shop.sql("INSERT INTO django_migrations VALUES (0, 'shop', '0000_deleted', '2026-01-01')")
    assert plan(shop)["endangered"] == []
    file.unlink()
    assert plan(shop)["endangered"] == ["blog.0001"]


@pytest.mark.slow
def test_unapplying_drops_no_column_of_an_earlier_migration_that_stays(shop: MigratingSite) -> None:
    file = shop.write("shop.0002_note", NOTE, "shop.0001")
    shop.migrate()
    file.unlink()
    indexed = 'm.AddField("Item", "code", models.TextField(null=True, db_index=True))'  # its reverse copies the table
    shop.write("shop.0002_fix", f"{indexed}, {TIMES_100}", "shop.0001")
    shop.migrate()
    assert plan(shop)["endangered"] == ["shop.0002_note"]
