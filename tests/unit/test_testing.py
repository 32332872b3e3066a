"""`litefs_django.testing`. tests/cluster/test_testing_helpers.py runs the same cases on real nodes."""

import os
import subprocess
import sys
from collections.abc import Awaitable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.handlers import base, exception
from django.db import IntegrityError, connection, transaction
from django.db.backends.utils import CursorWrapper
from django.dispatch import Signal
from django.test import AsyncClient, Client

import litefs_django
from litefs_django import CommitOutcomeUnknown, NotPrimaryError, signals
from litefs_django.conf import site_conf
from litefs_django.testing import as_replica, send_signal, unknown_commit
from tests.support.machine import ROOT
from tests.support.markdown import code_blocks
from tests.support.project import helper_views
from tests.support.project.models import Tag
from tests.unit.database import django_db_setup

__all__ = ["django_db_setup"]

SITE = """
SECRET_KEY, INSTALLED_APPS = "key", ["django.contrib.auth", "django.contrib.contenttypes", "litefs_django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
"""
REPEATED = """
import pytest
from django.contrib.auth.models import Group
from django.db import transaction
from django.http import HttpResponse
from django.urls import path
from litefs_django.testing import as_replica

events = []

def view(request):
    with transaction.atomic():
        transaction.on_commit(lambda: events.append("hook"))
        Group.objects.update(name="a")
    return HttpResponse()

def middleware(get_response):
    return lambda request: (get_response(request), events.append("cleanup"))[0]

urlpatterns = [path("", view)]

@pytest.mark.parametrize(("event", "count"), [("hook", 1), ("cleanup", 2)])
@pytest.mark.parametrize("_", [pytest.param(it, marks=pytest.mark.django_db(transaction=it)) for it in (False, True)])
def test_repeated(client, settings, django_capture_on_commit_callbacks, event, count, _):
    settings.ROOT_URLCONF, settings.MIDDLEWARE = __name__, [f"{__name__}.middleware"]
    settings.LITEFS = {"READS": ["*"]}
    client.get("/")
    events.clear()
    with django_capture_on_commit_callbacks(execute=True), as_replica():
        client.get("/")
    assert events.count(event) == count
"""
IN_TESTCASE = pytest.mark.django_db
WITH_TRANSACTIONS = pytest.mark.django_db(transaction=True)


@pytest.fixture(autouse=True)
def _without_litefs(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base, "convert_exception_to_response", exception.convert_exception_to_response)
    settings.LITEFS = {"ENABLED": False, "READS": helper_views.READS, "WRITES": helper_views.WRITES}


@pytest.fixture(params=[pytest.param(False, marks=IN_TESTCASE), pytest.param(True, marks=WITH_TRANSACTIONS)])
def database(request: pytest.FixtureRequest, settings: Any) -> str:
    settings.ROOT_URLCONF = helper_views.__name__
    return "transactional_db" if request.param else "db"


def names() -> list[str]:
    return list(Tag.objects.order_by("pk").values_list("name", flat=True))


async def fetch_async(method: str, path: str, body: bytes) -> bytes:
    response = await AsyncClient().generic(method, path, body)
    return bytes(await sync_to_async(response.getvalue)())


async def _awaited(awaitable: Awaitable[Any]) -> Any:
    return await awaitable


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("has_engine", [True, False])
def test_requests(
    database: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, is_async: bool, has_engine: bool
) -> None:
    if not has_engine:  # as in the settings of a site that litefs_deploy deploys
        monkeypatch.setattr(site_conf, "databases", dict)
    for case, expected in helper_views.EXPECTED.items():
        method, path = case.split()
        if database == "db" and ("thread" in path or "in-atomic" in path):
            continue  # other threads cannot use TestCase's transaction
        body = b"body" if method == "POST" else b""
        before = len(names())
        with as_replica():
            if is_async:
                content = async_to_sync(fetch_async)(method, f"{path}?name=a", body)
            else:
                content = Client().generic(method, f"{path}?name=a", body).getvalue()
        runs = [line.split() for line in capsys.readouterr().out.splitlines()]
        assert ([run[2] for run in runs], content.decode(), len(names()) - before) == expected, case
        assert {run[3] for run in runs} == {str(len(body))}


@pytest.mark.django_db
@pytest.mark.parametrize("is_async", [False, True])
def test_an_outage(settings: Any, capsys: pytest.CaptureFixture[str], is_async: bool) -> None:
    def fetch(method: str, path: str, cookie: str = "other") -> tuple[int, bool, int]:
        """Return the status, True if it invites a retry, and the number of the view's starts."""
        client: Any = AsyncClient() if is_async else Client()
        client.cookies[cookie] = "a"
        send = async_to_sync(_awaited) if is_async else lambda response: response
        response = send(client.generic(method, f"{path}?name=a"))
        assert "no-store" in response["Cache-Control"]
        assert response.status_code != 200 or not (response.asgi_request if is_async else response.wsgi_request).COOKIES
        return response.status_code, response.has_header("Retry-After"), capsys.readouterr().out.count("RUN")

    settings.ROOT_URLCONF = helper_views.__name__
    settings.LITEFS = {"ENABLED": False, "READS": helper_views.READS}
    with as_replica(has_primary=False):
        assert litefs_django.primary() is None
        assert fetch("GET", "/default/read/") == (503, True, 0)
        assert fetch("GET", "/plain/read/") == (200, False, 1)
        assert fetch("GET", "/plain/create/") == (503, False, 1)
        assert fetch("GET", "/plain/read/", "sessionid") == (503, True, 0)
        assert fetch("POST", "/default/create/") == (503, True, 0)
        with pytest.raises(NotPrimaryError, match="no primary was available"):
            helper_views.create("function")
    assert names() == []


@pytest.mark.usefixtures("database")
def test_writes_outside_of_requests() -> None:
    tag = Tag.objects.create(name="before")
    execute = CursorWrapper.execute
    with as_replica():
        assert (litefs_django.is_primary(), getattr(litefs_django.primary(), "name", "")) == (False, "primary")
        for write in (tag.save, tag.delete, lambda: Tag.objects.bulk_create([Tag(name="a")])):
            with pytest.raises(NotPrimaryError, match="The primary is 'primary'"):
                write()
            assert names() == ["before"]
        with pytest.raises(NotPrimaryError), connection.cursor() as cursor:
            cursor.executemany("INSERT INTO cluster_tag (name) VALUES (%s)", [["a"], ["b"]])
        assert helper_views.create("function") == "primary"
        with pytest.raises(NotPrimaryError):
            tag.save()
    Tag.objects.create(name="after")
    assert names() == ["before", "function", "after"]
    assert (litefs_django.is_primary(), litefs_django.status(), CursorWrapper.execute) == (True, None, execute)


def test_decorates_async_tests() -> None:
    @as_replica()
    async def test() -> bool:
        return litefs_django.is_primary()

    assert async_to_sync(test)() is False


@pytest.mark.parametrize("saved", [True, False])
@pytest.mark.parametrize("is_atomic", [True, False])
def test_unknown_commit(database: str, saved: bool, is_atomic: bool) -> None:
    hooks = len(connection.run_on_commit)
    with unknown_commit(saved=saved):
        with transaction.atomic():
            Tag.objects.count()
        with pytest.raises(ZeroDivisionError), transaction.atomic():  # noqa: PT012
            Tag.objects.create(name="rolled back")
            raise ZeroDivisionError
        found = helper_views.commit("unknown", is_atomic=is_atomic)
        Tag.objects.create(name="next")
    assert found == helper_views.UNKNOWN | {"in_atomic": database == "db"}
    assert len(connection.run_on_commit) == hooks
    assert names() == (["unknown", "next"] if saved else ["next"])


@pytest.mark.usefixtures("database")
def test_a_deletion_that_is_not_saved() -> None:
    Tag.objects.create(name="kept")
    with unknown_commit(saved=False), pytest.raises(CommitOutcomeUnknown):
        Tag.objects.all().delete()
    assert names() == ["kept"]


@pytest.mark.usefixtures("database")
def test_both_helpers(client: Client) -> None:
    with as_replica(), unknown_commit(saved=True):
        assert client.get("/plain/atomic/?name=a").content == b"CommitOutcomeUnknown"
    assert names() == ["a"]


@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("saved", [True, False])
def test_only_a_changed_row_is_a_commit(saved: bool) -> None:
    Tag.objects.create(pk=1, name="first")
    with unknown_commit(saved=saved):
        with transaction.atomic():
            assert Tag.objects.filter(pk=2).update(name="none") == 0
        with pytest.raises(IntegrityError), connection.cursor() as cursor:
            cursor.execute("INSERT INTO cluster_tag (id, name) VALUES (1, 'again')")
        with pytest.raises(CommitOutcomeUnknown):
            Tag(pk=2, name="second").save()  # an UPDATE, then an INSERT
    assert names() == (["first", "second"] if saved else ["first"])


@pytest.mark.usefixtures("database")
def test_replay_forwards_no_function(settings: Any) -> None:
    settings.LITEFS = {"ENABLED": False, "FORWARDING": "replay"}
    with as_replica(), pytest.raises(NotPrimaryError):
        helper_views.create("function")


def test_the_decorator_needs_parentheses() -> None:
    with pytest.raises(TypeError):
        as_replica(names)


def test_no_commit_fails_the_test() -> None:
    with pytest.raises(AssertionError, match="Nothing was committed"), unknown_commit(saved=True):
        pass


def test_signals() -> None:
    receiver = Mock()
    signals.health_changed.connect(receive := lambda **arguments: receiver(**arguments))
    try:
        send_signal(signals.health_changed, is_healthy=False)
        assert isinstance(receiver.call_args.kwargs["problems"][0], litefs_django.Problem)
        with pytest.raises(TypeError, match="no argument 'healthy'"):
            send_signal(signals.health_changed, healthy=False)
    finally:
        signals.health_changed.disconnect(receive)
    with pytest.raises(ValueError, match="is not one of"):
        send_signal(Signal())


@pytest.mark.slow
def test_the_examples_of_the_manual(tmp_path: Path) -> None:
    """The site has Django's ENGINE, and neither LITEFS nor the middleware."""
    blocks = code_blocks((ROOT / "docs/howto/testing.md").read_text())
    (tmp_path / "test_site.py").write_text("\n".join(block.text for block in blocks))
    (tmp_path / "test_repeated.py").write_text(REPEATED)
    (tmp_path / "site_settings.py").write_text(SITE)
    command = [sys.executable, "-m", "pytest", "--ds=site_settings", "--no-migrations", "-p", "no:cacheprovider"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")}
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert "8 passed" in result.stdout, result.stdout
