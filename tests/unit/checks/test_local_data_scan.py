"""Data that would stay on one node, in a project for nodes set up by hand."""

import json
import sqlite3
import subprocess
import sys
from contextlib import closing
from io import StringIO
from pathlib import Path

import pytest
from django.core.management import call_command
from django.test import override_settings
from pytest_django import Settings

from tests.unit.configuring import OURS, TWO_NODES, Configure

STOCK = "django.db.backends.sqlite3"
BY_HAND = TWO_NODES | {"ENABLED": False}
KEY = "0123456789abcdefghijklmnopqrstuvwxyz"
NOTHING = "no data found that would stay on one node"
STAYS = "which LiteFS does not replicate."


def create(path: Path, table: str = "django_migrations") -> Path:
    """Create a SQLite database."""
    path.parent.mkdir(exist_ok=True)
    with closing(sqlite3.connect(path)) as connection:
        connection.execute(f"CREATE TABLE {table} (x)")
    return path


@pytest.fixture
def project(tmp_path: Path, settings: Settings, configure: Configure) -> Path:
    """A site before its move, with nothing that would stay behind except its database."""
    base = tmp_path / "mysite"
    settings.BASE_DIR = base
    settings.SECRET_KEY = KEY
    settings.CACHES = {"default": {"BACKEND": "django.core.cache.backends.dummy.DummyCache"}}
    # After the others: `settings` replaces the object on which `configure` sets and restores them.
    configure(BY_HAND, default={"ENGINE": STOCK, "NAME": create(base / "db.sqlite3")})
    return base


def findings() -> list[tuple[str, str]]:
    """Return the id and the message of each finding of `litefs_check --site`."""
    call_command("litefs_check", "--site", "--format=json", stdout=(stdout := StringIO()))
    found = json.loads(stdout.getvalue())["findings"]
    assert {finding["subject"] for finding in found} == {"site"}
    assert all(finding["hint"] for finding in found if finding["level"] == "warning")
    return [(finding["id"].removeprefix("litefs_django."), finding["message"]) for finding in found]


def messages() -> list[str]:
    """Return the messages of findings that are not system checks."""
    return [message for id, message in findings() if not id]


@pytest.mark.slow
def test_before_and_after_the_settings(project: Path, configure: Configure) -> None:
    assert [id for id, _ in findings()] == ["W001"]
    with override_settings(SILENCED_SYSTEM_CHECKS=["litefs_django.W001"]):
        assert findings() == [("", NOTHING)]
    configure(BY_HAND, default=OURS)
    assert findings() == [("", NOTHING)]


def test_what_the_system_checks_know(project: Path, settings: Settings) -> None:
    settings.CACHES = {"default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}}
    settings.SESSION_ENGINE = "django.contrib.sessions.backends.file"
    assert [id for id, _ in findings()] == ["W001", "W005", "W004"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("form", ["{}", "sqlite:///{}", "db+sqlite:///{}"])
def test_other_sqlite_files(project: Path, settings: Settings, form: str) -> None:
    """A copy beside the database is not in use."""
    create(project / "copy.sqlite3")
    settings.DATABASE_PATH = project / "db.sqlite3"
    settings.HUEY = {"queues": [{"filename": form.format(project / "tasks.sqlite3")}]}
    assert messages() == []  # it does not exist yet
    create(project / "tasks.sqlite3")
    assert messages() == [f"HUEY: '{project}/tasks.sqlite3' is a SQLite database, {STAYS}"]


def test_sqlite_file_that_no_setting_names(project: Path) -> None:
    """As with HUEY = SqliteHuey(...)."""
    create(project / ".coverage", "arc")
    create(project / "huey.db", "task")
    assert messages() == [f"Beside the database: '{project}/huey.db' is a SQLite database, {STAYS}"]


def test_open_connections_keep_their_locks(project: Path) -> None:
    """Without them, the next process that closes the database deletes its WAL."""
    script = (
        "import sqlite3; c = sqlite3.connect('db.sqlite3'); c.execute('SELECT 1 FROM django_migrations'); c.close()"
    )
    with closing(sqlite3.connect(project / "db.sqlite3")) as connection:
        connection.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (x)")
        findings()
        subprocess.run([sys.executable, "-c", script], cwd=project, check=True)
        assert (project / "db.sqlite3-wal").exists()


def test_unusual_settings(project: Path, settings: Settings, configure: Configure) -> None:
    settings.SECRET_KEY, settings.MEDIA_ROOT, settings.TRUSTED_HOSTS = KEY.encode(), None, ["localhost"]
    configure(BY_HAND, default={"ENGINE": STOCK, "NAME": create(project / "data" / "db.sqlite3")})
    create(project / "data" / "backups" / "monday.sqlite3")
    (message,) = messages()
    assert "and also 'backups'" in message


@pytest.mark.exhaustive
@pytest.mark.parametrize(("file", "kind"), [("_MAIN_12.toc", "Whoosh"), (".managed.json", "Tantivy")])
def test_search_indexes(project: Path, settings: Settings, file: str, kind: str) -> None:
    """The names of the files that Whoosh 2.7.5 and Tantivy 0.27 create."""
    settings.HAYSTACK_CONNECTIONS = {"default": {"PATH": str(project / "index")}}
    settings.OTHER = ["", "\0", "x" * 5000, 5, None, project]
    (project / "index").mkdir()
    (project / "index" / "contents.toc").touch()
    assert messages() == []
    (project / "index" / file).touch()
    finding = f"'{project}/index' is a search index ({kind}), {STAYS}"
    assert messages() == [f"HAYSTACK_CONNECTIONS: {finding}"]
    settings.HAYSTACK_CONNECTIONS = {}
    settings.INDEX_DIR = project / "index"
    assert messages() == [f"INDEX_DIR: {finding}"]


@pytest.mark.slow
def test_directories_beside_the_database(project: Path, settings: Settings, configure: Configure) -> None:
    """The site writes them by path. Beside its code, they could be anything."""
    for name in ("assets", "media", "empty"):
        (project / "data" / name).mkdir(parents=True)
    (project / "data" / "assets" / "page.html").touch()
    (project / "data" / "media" / "picture.png").touch()
    settings.MEDIA_ROOT = str(project / "data" / "media")
    assert messages() == []
    configure(BY_HAND, default={"ENGINE": STOCK, "NAME": str(create(project / "data" / "db.sqlite3"))})
    finding = f"'{project}/data' contains a database, and also 'assets', 'empty'. LiteFS replicates only the database."
    assert messages() == [finding]
    configure(TWO_NODES, default=OURS)
    assert finding in messages()


def test_directories_of_own_settings(project: Path, settings: Settings) -> None:
    """paperless-ngx writes documents there by path, whatever STORAGES says."""
    for name in ("documents", "static/root", "app"):
        (project.parent / name).mkdir(parents=True)
    (project.parent / "app" / "models.py").touch()
    settings.STATIC_ROOT = project.parent / "static"
    settings.WHITENOISE_ROOT = str(project.parent / "static" / "root")
    settings.APP_DIR = project.parent / "app"
    settings.GNUPG_HOME = Path.home()
    settings.ROOT = project.parent
    settings.LOCALE_PATHS = settings.FILE_UPLOAD_TEMP_DIR = str(project.parent / "documents")
    settings.EXPORT_DIR = str(project.parent / "later")
    settings.TITLE = "documents"
    assert messages() == []
    settings.DOCUMENTS_DIR = project.parent / "documents"
    assert messages() == [
        f"LiteFS does not replicate the directories of these settings: DOCUMENTS_DIR ({project.parent}/documents)"
    ]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "value", "address"),
    [
        ("CELERY_BROKER_URL", "redis://:pass@word@localhost:6379/1", "redis://localhost:6379/1"),
        ("CELERY_BROKER_URL", "amqp://guest@127.0.0.1//", "amqp://127.0.0.1//"),
        ("CELERY_BROKER_URL", "redis+socket:///run/redis.sock?virtual_host=1", "redis+socket:///run/redis.sock"),
        ("CELERY_BROKER_URL", "redis://127.0.1.1:6380", "redis://127.0.1.1:6380"),
        ("HUEY", {"connection": {"host": "localhost"}}, "localhost"),
        ("CHANNEL_LAYERS", {"default": {"CONFIG": {"hosts": [("127.0.0.1", 6379)]}}}, "127.0.0.1"),
    ],
)
def test_server_on_this_machine(project: Path, settings: Settings, name: str, value: object, address: str) -> None:
    """Each node would have a queue or a cache of its own. The message contains no password."""
    settings.ALLOWED_HOSTS = ["localhost"]
    settings.DOMAIN = "localhost"
    settings.TIKA_ENDPOINT = "http://localhost:9998"
    settings.BROKER_URL = "redis://10.0.0.9:6379"
    assert messages() == []
    setattr(settings, name, value)
    assert messages() == [f"{name}: {address!r} is a server on this machine, which other nodes do not use."]


def test_generated_secret_key(project: Path) -> None:
    (project / "data").mkdir()
    (project / "data" / "notes.txt").write_text(KEY[::-1])
    (project / "settings.py").write_text(f'SECRET_KEY = "{KEY}"')
    assert messages() == []
    (project / "data" / "secretkey.txt").write_text(f"{KEY}\n")
    (message,) = messages()
    assert message.startswith(f"SECRET_KEY: the site reads it from '{project}/data/secretkey.txt'.")


def test_old_database(project: Path, configure: Configure) -> None:
    """Once the site uses LiteFS, a file of the same name misleads other programs."""
    create(project / "data" / "db.sqlite3")
    create(project / "old.sqlite3")
    configure(BY_HAND, default=OURS)
    assert messages() == [NOTHING]
    configure(TWO_NODES, default=OURS)
    assert [message.partition(" is not the database on LiteFS")[0] for message in messages()] == [
        f"DATABASES[\"default\"]: '{project}/db.sqlite3'",
        f"DATABASES[\"default\"]: '{project}/data/db.sqlite3'",
    ]


def test_unreadable_file(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error is a fake, because root can read every file."""

    def fail(path: Path) -> bytes:
        raise PermissionError(path)

    (project / "key").write_text(KEY)
    assert len(messages()) == 1
    monkeypatch.setattr(Path, "read_bytes", fail)
    assert messages() == []
