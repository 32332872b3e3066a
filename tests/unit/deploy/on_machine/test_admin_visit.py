"""The rehearsal's pages, on plain files. tests/system/deploy/test_one_machine.py runs them on a machine."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import django
import pytest
from django.db.utils import ConnectionHandler

from litefs_django.deploy.isolation.rules import Isolation
from litefs_django.deploy.on_machine.sample import write_sample
from tests.unit.deploy.checkout import Checkout

SETTINGS = """
    from litefs_django.deploy.node_settings import configure_machine
    from shop.settings import *
    SILENCED_SYSTEM_CHECKS = []
    LITEFS_DEPLOY = {"DOMAINS": ["site.test"], "MACHINES": {"web1": ""}}
    configure_machine(globals(), databases={"default": "db.sqlite3"})
"""
SERVER = "wsgi_app = 'shop.wsgi'\nworker_class = 'litefs_django.server.wsgi.Worker'\ncontrol_socket_disable = True"
# The export needs a mount, so it is a fake.
VISIT = """
import json, pathlib, shutil
from concurrent.futures import Future
from django.contrib.auth.models import Group, User
from django.core.management import call_command
from django.db import connection
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.on_machine import copies, rehearsal
result = dict(exports=0)
def export(directory, **options):
    result["exports"] += 1
    connection.close()
    directory.mkdir()
    shutil.copy(connection.settings_dict["NAME"], directory)
copies.export = export
copies.sizes = lambda: dict(default=({size}, 0))
rehearsal._DIRECTORY = pathlib.Path("../copy").resolve()
trial = Future()
trial.set_result(None)
{before}
try:
    result["untried"] = rehearsal.{call}
except DeployError as error:
    result["error"] = str(error)
result["users"] = User.objects.count() if "auth_user" in connection.introspection.table_names() else None
print(json.dumps(result))
"""
FIRST = "rehearse_first('.', 'site.test', '/')"
LATER = "visit_copy(rehearsal.Page(pathlib.Path(), 'site.test', '/'), trial=trial)"
MIGRATE = "call_command('migrate', verbosity=0)"
LARGE = 1 << 30


@pytest.fixture
def site(checkout: Checkout) -> Checkout:
    checkout.add({"litefs_settings.py": SETTINGS, "gunicorn.conf.py": SERVER})
    (checkout.path / "static").mkdir()
    (checkout.path / "static/admin").symlink_to(Path(django.__path__[0], "contrib/admin/static/admin"))
    return checkout


def add_page(site: Checkout, line: str, html: str = "") -> None:
    page = f"""
        from django.contrib.auth.models import Group
        from django.http import HttpResponse
        def index(request):
            {line}
            return HttpResponse({html!r})
        urlpatterns += [path("", index)]
    """
    site.add({"shop/urls.py": page})


def break_admin(site: Checkout, code: str = "1 / 0") -> None:
    site.add({"shop/urls.py": f"admin.site.index = lambda request, index=admin.site.index: {code} and index(request)"})
    site.add({"shop/urls.py": 'urlpatterns[0] = path("admin/", admin.site.urls)'})


def visit(site: Checkout, call: str = FIRST, before: str = "", size: int = 0) -> Any:
    return json.loads(site.printed_on_machine(VISIT.format(call=call, before=before, size=size)))


@pytest.mark.slow
def test_a_new_site_gets_all_faults_in_one_error(site: Checkout) -> None:
    add_page(site, "pass", '<script src="/static/bundle.js"></script><img src="/static/no.png">')
    break_admin(site)
    site.add({"litefs_settings.py": 'SESSION_COOKIE_DOMAIN = ".demo.test"'})
    found = visit(site)
    heading, cookie, script, admin, fix = found["error"].splitlines()
    assert heading.startswith("(litefs_django.E126) ")
    assert "Nobody can log in at site.test, because SESSION_COOKIE_DOMAIN is '.demo.test'." in cookie
    assert "The script https://site.test/static/bundle.js has the status 404." in script
    assert admin == "- For a superuser, https://site.test/admin/ has the status 500."
    assert "SILENCED_SYSTEM_CHECKS" in fix
    assert found["users"] is None


@pytest.mark.slow
def test_no_variable_gives_a_real_server_the_login(site: Checkout) -> None:
    code = "import litefs_settings; print(litefs_settings.MIDDLEWARE)"
    rehearsal = Isolation(site.machine).variables() | {"LITEFS_REHEARSAL": "1"}
    real, rehearsed = site.printed_on_machine(f"{code}; print(settings.MIDDLEWARE)", **rehearsal).splitlines()
    assert ("login_middleware" in real, "login_middleware" in rehearsed) == (False, True)


@pytest.mark.exhaustive
def test_a_silenced_check_needs_no_copy(site: Checkout) -> None:
    break_admin(site)
    site.add({"litefs_settings.py": 'SILENCED_SYSTEM_CHECKS = ["litefs_django.E126"]'})
    assert visit(site) == {"exports": 0, "untried": [], "users": None}


@pytest.mark.exhaustive
@pytest.mark.parametrize("engine", ["db", "cache", "signed_cookies"])
def test_a_page_that_fails_only_after_the_login(site: Checkout, engine: str) -> None:
    add_page(site, "assert not request.user.is_superuser")
    site.add({"litefs_settings.py": f'SESSION_ENGINE = "django.contrib.sessions.backends.{engine}"'})
    assert "For a superuser, https://site.test/ has the status 500." in visit(site, LATER, MIGRATE)["error"]


@pytest.mark.exhaustive
def test_the_admin_after_new_migrations(site: Checkout) -> None:
    break_admin(site)
    found = visit(site, "rehearse('.', 'site.test', '/')", "call_command('migrate', 'auth', verbosity=0)")
    assert "For a superuser, https://site.test/admin/ has the status 500." in found["error"]


@pytest.mark.exhaustive
def test_the_login_with_asgi(site: Checkout) -> None:
    site.add({"gunicorn.conf.py": "wsgi_app = 'shop.asgi'\nworker_class = 'litefs_django.server.asgi.Worker'"})
    break_admin(site)
    assert "For a superuser, https://site.test/admin/ has the status 500." in visit(site, LATER, MIGRATE)["error"]


@pytest.mark.exhaustive
def test_a_broken_login_page(site: Checkout) -> None:
    site.add({"shop/urls.py": "admin.site.login_template = 'missing.html'"})
    assert "For a visitor, https://site.test/admin/login/?next=/admin/ has" in visit(site, LATER, MIGRATE)["error"]


@pytest.mark.exhaustive
def test_the_admin_lacks_its_stylesheets(site: Checkout) -> None:
    (site.path / "static/admin").unlink()
    assert "/static/admin/css/dashboard.css has the status 404" in visit(site, LATER, MIGRATE)["error"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("call", "before"), [(FIRST, ""), (LATER, MIGRATE)])
def test_a_large_database_is_not_copied(site: Checkout, call: str, before: str) -> None:
    found = visit(site, call, before, LARGE)
    assert (found["untried"], found["exports"], bool(found["users"])) == ([], 0, False)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("name", "is_refused"), [("1500", False), ("none", True)])
def test_the_whole_copy_decides_after_a_failure(site: Checkout, name: str, is_refused: bool) -> None:
    add_page(site, "pass")
    break_admin(site, f"Group.objects.get(name={name!r})")
    found = visit(site, LATER, f"{MIGRATE}; Group.objects.bulk_create(Group(name=n) for n in range(2000))", LARGE)
    assert ("error" in found, found["exports"]) == (is_refused, 1)


@pytest.mark.exhaustive
def test_the_page_of_visitors_is_left_to_the_trial(site: Checkout) -> None:
    add_page(site, "Group.objects.get()")
    assert visit(site, LATER, MIGRATE, LARGE) == {"exports": 0, "untried": [], "users": 0}


@pytest.mark.exhaustive
def test_a_refusal_excuses_only_its_page(site: Checkout) -> None:
    add_page(site, "open('../outside', 'w')")
    (sentence,) = visit(site)["untried"]
    assert sentence.startswith("the page / was not tried, because it changes ")
    break_admin(site)
    assert visit(site)["error"].count("\n- ") == 1
    assert not (site.path / "../outside").exists()


@pytest.mark.exhaustive
def test_a_login_that_needs_knowledge_of_the_site(site: Checkout) -> None:
    receiver = (
        "from django.contrib.auth import user_logged_in\nuser_logged_in.connect(f := lambda user, **_: user.profile)"
    )
    site.add({"shop/urls.py": receiver})
    assert visit(site)["untried"] == ["the login was not tried, because no superuser could be created and logged in."]


@pytest.mark.exhaustive
def test_only_tables_that_never_served_are_dropped(site: Checkout) -> None:
    code = f"""
        import contextlib, pathlib
        from django.core.management import call_command
        from django.db import connection
        from litefs_django.deploy.on_machine import tasks
        {MIGRATE}
        connection.cursor().executescript("CREATE VIRTUAL TABLE s USING fts5(text); CREATE VIEW v AS SELECT 1; VACUUM")
        for name in ("manage.py", "missing"):
            tasks.here.GENERATION = pathlib.Path(name)
            with contextlib.suppress(tasks.DeployError):
                tasks.drop_tables()
            print(bool(connection.introspection.table_names(include_views=True)))
    """
    assert site.printed_on_machine(code).split() == ["True", "False"]


def test_a_sample(tmp_path: Path, django_db_blocker: Any) -> None:
    with closing(sqlite3.connect(tmp_path / "source")) as source:
        source.executescript("""
            CREATE TABLE parent (id integer PRIMARY KEY AUTOINCREMENT, at datetime, twice AS (2 * id));
            WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1500)
            INSERT INTO parent (at) SELECT '2027-01-01T10:00' FROM n;
            CREATE TABLE "a ""child" (parent REFERENCES parent (id));
            INSERT INTO "a ""child" VALUES (1), (1500);
            CREATE TABLE django_migrations AS SELECT id FROM parent;
            CREATE TABLE chunks AS SELECT zeroblob(600000) AS content FROM parent LIMIT 5;
            CREATE VIRTUAL TABLE search USING fts5(text);
            INSERT INTO search VALUES ('word');
            CREATE VIEW latest AS SELECT max(id) FROM parent;
            CREATE TRIGGER kept BEFORE DELETE ON "a ""child" BEGIN SELECT raise(ABORT, 'kept'); END;
            VACUUM;
        """)
    handler = ConnectionHandler({"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "source"}})
    with django_db_blocker.unblock(), closing(handler["default"]) as connection:
        write_sample(connection, tmp_path / "sample")
    with closing(sqlite3.connect(tmp_path / "sample")) as sample:
        tables = ("parent", '"a ""child"', "django_migrations", "chunks", "search('word')", "latest")
        counts = [sample.execute(f"SELECT count(*) FROM {table}").fetchone()[0] for table in tables]
        assert counts == [1000, 1, 1500, 2, 0, 1]
        assert sample.execute("SELECT * FROM parent").fetchone() == (1, "2027-01-01T10:00", 2)
        with pytest.raises(sqlite3.IntegrityError, match="kept"):
            sample.execute('DELETE FROM "a ""child"')
