"""The rehearsal's processes, on plain files. tests/system/deploy/test_one_machine.py runs them on a machine."""

import json
from pathlib import Path
from typing import Any

import pytest

from litefs_django.deploy.isolation import kernel
from litefs_django.deploy.isolation.rules import Isolation
from tests.unit.deploy.oracle import THROUGH_A_LIBRARY, Oracle

SETTINGS = """
    from litefs_django.deploy.node_settings import configure_machine
    from shop.settings import *
    INSTALLED_APPS = ["shop"]
    MIDDLEWARE = []
    LITEFS_DEPLOY = {"DOMAINS": ["site.test"], "MACHINES": {"web1": ""}}
    configure_machine(globals(), databases={"default": "db.sqlite3"})
"""
# The export and the estimate need a mount, so they are fakes. Only the isolated processes get a node's variables.
REHEARSE = """
import json, os, pathlib
from django.conf import settings
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.on_machine import copies, rehearsal
settings.LITEFS_DEPLOY = {"DOMAINS": ["site.test"]}
settings.MIDDLEWARE = []
settings.DATABASES["default"]["NAME"] = ":memory:"
os.environ.update(SECRET_KEY="k", LITEFS_SECRET="s" * 50, NODE="web1", LITEFS_STATIC_ROOT="static")
copies.names = rehearsal.site_conf.databases = lambda: {"default": "db.sqlite3"}
copies.export = lambda path, **_: path.mkdir()
vars(rehearsal).update(_DIRECTORY=pathlib.Path("../copy").resolve(), _request_time=int)
try:
    print(json.dumps(rehearsal.rehearse(".", "site.test", "/")))
except DeployError as error:
    print(json.dumps({"error": str(error)}))
"""
REASON = "it connects to 127.0.0.1."


@pytest.fixture
def site(oracle: Oracle) -> Oracle:
    (oracle.checkout.path / "shop/urls.py").write_text("from django.urls import path\nurlpatterns = []\n")
    server = "wsgi_app = 'shop.wsgi'\nworker_class = 'litefs_django.server.wsgi.Worker'\ncontrol_socket_disable = True"
    oracle.checkout.add({"litefs_settings.py": SETTINGS, "gunicorn.conf.py": server})
    return oracle


def untried(part: str, reason: str = REASON) -> str:
    return f"{part} was not tried, because {reason}"


def rehearse(site: Oracle, before: str = "") -> Any:
    result = site.checkout.manage("shell", "--verbosity=0", f"--command={before}{REHEARSE}")
    return json.loads(result.stdout)


@pytest.mark.slow
def test_the_oracle_catches_the_refusals(site: Oracle) -> None:
    site.add_writes()
    with site.unchanged():
        found = rehearse(site)
    assert found["untried"] == [untried("shop.0001_change", f"it changes {site.outside}/append/file.")]
    assert not found["is_measured"]


WITH_ROWS = """
import contextlib, sqlite3
from litefs_django.deploy.on_machine import rehearsal
def export_rows(export=rehearsal._export):
    export()
    with contextlib.closing(sqlite3.connect(rehearsal._DIRECTORY / "db.sqlite3")) as copy:
        copy.executescript("CREATE TABLE item (x); INSERT INTO item VALUES (1), (2), (3)")
rehearsal._export = export_rows
"""


@pytest.mark.slow
def test_python_that_deletes_rows(site: Oracle) -> None:
    site.add_migration("editor.execute('DELETE FROM item WHERE x > 1')")
    found = rehearse(site, WITH_ROWS)
    assert (found["deletes_data"], found["lost_rows"]) == (True, ["2 of 3 in item"])


@pytest.mark.slow
def test_a_migration_that_needs_a_service(site: Oracle) -> None:
    site.add_migration(f"ways.connect({site.port})")
    with site.unchanged():
        found = rehearse(site)
    assert found["untried"][0] == untried("shop.0001_change")
    assert "later migrations and the page were not tried" in found["untried"][1]
    assert (found["aliases"], found["is_measured"]) == (["default"], False)


@pytest.mark.exhaustive
@pytest.mark.skipif(not kernel.can_confine_writes(), reason="Linux lacks Landlock")
@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("import psycopg; psycopg.connect(host='127.0.0.1', port={port})", THROUGH_A_LIBRARY),
        ("import os; os.mkfifo('{outside}/pipe')", "it lacks the permission for a file"),  # it has no audit event
    ],
)
def test_a_migration_that_the_kernel_refuses(site: Oracle, code: str, reason: str) -> None:
    site.add_migration(code.format(port=site.port, outside=site.outside))
    with site.unchanged():
        found = rehearse(site)
    assert found["untried"][0] == untried("shop.0001_change", f"{reason}.")


@pytest.mark.exhaustive
def test_a_migration_that_waits_for_a_service(site: Oracle) -> None:
    site.add_migration(f"while ways.attempt(['tcp'], '', {site.port}): pass")
    found = rehearse(
        site, "from litefs_django.deploy.on_machine import isolated_site; isolated_site._REFUSAL_TIMEOUT = 0"
    )
    assert found["untried"][0] == untried("shop.0001_change")


def test_a_refusal_counts_once_its_reason_is_stored(tmp_path: Path) -> None:
    isolation = Isolation(tmp_path, [])
    (tmp_path / "refusals").touch()
    assert isolation.last_refusal_time() is None
    isolation.record("service", REASON)
    assert isolation.last_refusal_time() is not None


@pytest.mark.exhaustive
def test_a_page_that_needs_a_service(site: Oracle) -> None:
    site.add_migration("import sys; assert 'manage.py' in sys.argv")
    # The start catches the same refusal.
    site.checkout.add({"shop/models.py": f"from shop import ways\nways.attempt(['tcp'], '', {site.port})"})
    site.add_page(f"ways.connect({site.port})")
    found = rehearse(site)
    assert (found["untried"], found["is_measured"]) == ([untried("the page /")], True)


@pytest.mark.exhaustive
def test_a_start_that_needs_a_service(site: Oracle) -> None:
    site.add_migration("pass")
    site.checkout.add({"shop/models.py": f"from shop.ways import *\nif 'NODE' in os.environ: connect({site.port})"})
    assert rehearse(site)["untried"] == [f"the migrations were not tried, because at the site's start {REASON}"]


@pytest.mark.exhaustive
def test_settings_that_fetch_secrets(site: Oracle) -> None:
    site.add_migration(f"ways.connect({site.port})")
    site.checkout.add({"litefs_settings.py": f"from shop import ways\nways.connect({site.port})"})
    assert rehearse(site)["untried"][0] == untried("shop.0001_change")
    assert site.take_contacts() == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize(("migration", "error"), [("1 / 0", "The migrations fail"), ("pass", "status 500")])
def test_a_refused_error_report_excuses_no_fault(site: Oracle, migration: str, error: str) -> None:
    reporter = f"""
        import atexit, threading
        from django.core.signals import got_request_exception
        from shop import ways
        def report(**details):
            ways.attempt(["tcp"], "", {site.port})
        def report_in_background():
            thread = threading.Thread(target=report, daemon=True)
            thread.start()
            thread.join()
        got_request_exception.connect(report)
        atexit.register(report)
    """
    site.checkout.add({"shop/models.py": reporter})
    report = "from shop import models; models.report_in_background()"
    site.add_migration(f"{report}; {migration}")
    site.add_page(f"{report}; 1 / 0")
    found = rehearse(site)
    assert error in found["error"]


@pytest.mark.exhaustive
def test_a_thread_belongs_to_the_part_that_has_started_it(site: Oracle) -> None:
    receiver = f"""
        from concurrent.futures import ThreadPoolExecutor
        from django.db.models.signals import post_migrate
        from shop import ways
        def notify(**details):
            ThreadPoolExecutor().submit(ways.attempt, ["tcp"], "", {site.port}).result()
        post_migrate.connect(notify)
    """
    site.checkout.add({"shop/models.py": receiver})
    site.add_migration("from shop import models; models.notify()")
    parts = ["shop.0001_change", "a receiver of post_migrate"]
    assert rehearse(site)["untried"] == [untried(part) for part in parts]
