from pathlib import Path
from typing import Any

import pytest
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings

from litefs_django.checks.configuration import check_settings
from litefs_django.conf import site_conf
from litefs_django.db.disabled_node import plain_path
from litefs_django.system.errors import SettingsError
from tests.unit.configuring import ONE_NODE, OTHER_ENGINES, Configure

WRONG = {"MOUNT_PATH": "litefs", "MAX_LAG": 0}


def database(name: Any = "db.sqlite3", engine: str = site_conf.ENGINE) -> dict[str, Any]:
    return {"ENGINE": engine, "NAME": name}


def test_settings_are_cached() -> None:
    assert site_conf.read() is site_conf.read()
    assert site_conf.get_settings() is site_conf.read()
    assert site_conf.read().cluster.this_node.name == "node1"


def test_overridden_settings() -> None:
    before = site_conf.read()
    with override_settings(LITEFS={"NODE": "other"}):
        assert site_conf.read().cluster.this_node.name == "other"
        with override_settings(TIME_ZONE="UTC"):
            assert site_conf.read() is site_conf.read()
    assert site_conf.read() == before


@override_settings()
def test_missing_settings() -> None:
    """A misspelled LITEFS must not make each machine a primary of its own."""
    del settings.LITEFS
    site_conf.read.cache_clear()
    with pytest.raises(ImproperlyConfigured, match=r"LITEFS: is missing\."):
        site_conf.get_settings()
    assert [message.id for message in check_settings(None)] == ["litefs_django.E005"]


def test_databases_on_litefs() -> None:
    databases = {
        "default": database("/nonexistent/litefs/a"),
        "other": database(engine="django.db.backends.postgresql"),
        "memory": database(":memory:"),
        "shared": database("file:memorydb_default?mode=memory&cache=shared"),
    }
    # Django warns about overriding DATABASES because it keeps its connections.
    with pytest.warns(UserWarning, match="DATABASES"), override_settings(DATABASES=databases):
        assert [(it.alias, it.name) for it in site_conf.read().databases] == [("default", "a")]


@pytest.mark.parametrize("engine", OTHER_ENGINES)
def test_engines_that_extend_ours(configure: Configure, engine: str) -> None:
    configure(ONE_NODE, default=database("a", engine))
    assert site_conf.database_files()
    assert [(it.alias, it.name) for it in site_conf.read().databases] == [("default", "a")]


@pytest.mark.parametrize("engine", ["", "django.db.backends.sqlite3", "django.db.backends.litefs", "no.such.backend"])
def test_other_engines(engine: str) -> None:
    assert not site_conf.uses_litefs(database(engine=engine))


def test_all_problems_are_listed() -> None:
    with override_settings(LITEFS=WRONG):
        with pytest.raises(SettingsError) as error:
            site_conf.read()
        with pytest.raises(ImproperlyConfigured) as improper:
            site_conf.get_settings()
    assert len(error.value.problems) == 2
    assert str(improper.value) == str(error.value)
    assert 'LITEFS["MOUNT_PATH"]' in str(improper.value)
    assert 'LITEFS["MAX_LAG"]' in str(improper.value)


@pytest.mark.parametrize(
    ("litefs", "expected"),
    [({}, True), ({"ENABLED": True}, True), ({"ENABLED": False, **WRONG}, False), ({"ENABLED": 0}, True), (None, True)],
)
def test_is_enabled(litefs: Any, expected: bool) -> None:
    """An invalid ENABLED is a mistake, not the same as False."""
    with override_settings(LITEFS=litefs):
        assert site_conf.is_enabled() is expected


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("db.sqlite3", "/project/db.sqlite3"),
        (Path("db.sqlite3"), "/project/db.sqlite3"),
        ("/srv/litefs/db.sqlite3", "/project/db.sqlite3"),
        ("/elsewhere/db.sqlite3", "/elsewhere/db.sqlite3"),
    ],
)
@override_settings(BASE_DIR="/project", LITEFS={"ENABLED": False, "MOUNT_PATH": "/srv/litefs"})
def test_plain_file_path(name: str | Path, expected: str) -> None:
    assert site_conf.plain_file_path(name) == Path(expected)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({}, "package/db.sqlite3"),
        ({"db.sqlite3": "data"}, "db.sqlite3"),
        ({"package/db.sqlite3": "data"}, "package/db.sqlite3"),
        ({"db.sqlite3": "data", "package/db.sqlite3": ""}, "db.sqlite3"),
        ({"db.sqlite3": "", "package/db.sqlite3": "data"}, "package/db.sqlite3"),
    ],
)
def test_a_relative_name_means_the_file_with_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files: dict[str, str], expected: str
) -> None:
    (tmp_path / "package").mkdir()
    monkeypatch.chdir(tmp_path)
    for name, content in files.items():
        (tmp_path / name).write_text(content)
    with override_settings(BASE_DIR=tmp_path / "package", LITEFS={"ENABLED": False}):
        assert plain_path("default", database()) == tmp_path / expected


def test_a_name_that_django_reads_differently_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "package").mkdir()
    monkeypatch.chdir(tmp_path)
    for name in ("db.sqlite3", "package/db.sqlite3"):
        (tmp_path / name).write_text("data")
    with override_settings(BASE_DIR=tmp_path / "package", LITEFS={"ENABLED": False}):
        with pytest.raises(ImproperlyConfigured, match="Both have data"):
            plain_path("default", database())
        with pytest.raises(ImproperlyConfigured, match="is a URI"):
            plain_path("default", database("file:db.sqlite3?mode=rw"))
        monkeypatch.chdir("package")
        assert plain_path("default", database()) == tmp_path / "package/db.sqlite3"


def test_plain_file_path_without_base_dir() -> None:
    assert site_conf.plain_file_path("db.sqlite3") == Path("db.sqlite3")


@pytest.mark.parametrize(
    ("test", "expected"),
    [(None, False), ({}, False), ({"NAME": None}, False), ({"NAME": ":memory:"}, False), ({"NAME": "test.db"}, True)],
)
def test_is_enabled_in_tests(
    configure: Configure, monkeypatch: pytest.MonkeyPatch, test: dict[str, Any] | None, expected: bool
) -> None:
    """LiteFS is used in tests only if a test database is on the mount."""
    configure(ONE_NODE, default=database() | ({} if test is None else {"TEST": test}))
    assert site_conf.is_enabled()
    monkeypatch.setattr(site_conf, "is_test_run", lambda: True)
    assert site_conf.is_enabled() is expected
    assert site_conf.is_enabled_in_settings()


def test_test_databases_are_in_memory_by_default(configure: Configure, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(site_conf, "_names_at_setup", {})
    elsewhere = {"ENGINE": "django.db.backends.postgresql", "NAME": "a"}
    configure(ONE_NODE, default=database(), mounted=database() | {"TEST": {"NAME": "b"}}, elsewhere=elsewhere)
    site_conf.prepare_tests()
    found: dict[str, Any] = {alias: each.get("TEST") for alias, each in settings.DATABASES.items()}
    assert found == {"default": {"NAME": ":memory:"}, "mounted": {"NAME": "b"}, "elsewhere": None}


@pytest.mark.parametrize(("is_trial", "reads"), [(False, ("/blog/*",)), (True, ("*",))])
def test_a_trial_runs_each_page_on_its_own_machine(
    monkeypatch: pytest.MonkeyPatch, is_trial: bool, reads: tuple[str, ...]
) -> None:
    if is_trial:
        monkeypatch.setenv(site_conf.TRIAL, "1")
    with override_settings(LITEFS={"READS": ["/blog/*"]}):
        assert site_conf.get_settings().reads == reads
