"""The commands and the code of docs/howto/leave.md, from real nodes to a site that cannot import litefs_django.

The nodes have the storage of a deployed site, but no machines. So the commands for nodes by hand export their data
(docs/howto/data_by_hand.md).
"""

import json
import os
import shlex
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from litefs_django.deploy.node_settings import MEDIA
from litefs_django.management.commands import litefs_deploy
from tests.benchmarks.postgresql import postgresql
from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.machine import ROOT, SECRET
from tests.support.markdown import code_after
from tests.support.node import Node

pytest.importorskip("psycopg")

PAGE = (ROOT / "docs/howto/leave.md").read_text()
BY_HAND = (ROOT / "docs/howto/data_by_hand.md").read_text()
MANAGE = """
import sys
sys.modules["litefs_django"] = None
from django.core.management import execute_from_command_line
execute_from_command_line()
"""
SETTINGS = """
from pathlib import Path
BASE_DIR = Path(__file__).parent
SECRET_KEY = "only for tests"
ALLOWED_HOSTS = ["testserver"]
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions", "shop"]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
ROOT_URLCONF = "site_urls"
MEDIA_URL = "/media/"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
CACHES = {
    "default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
    "shared": {"BACKEND": "litefs_django.cache.DatabaseCache", "LOCATION": "cache"},
}
HUEY = {"huey_class": "litefs_django.huey.DatabaseHuey", "immediate": False}
"""
NODE_SETTINGS = """
import json, os
from litefs_django.deploy.node_settings import configure_node
from site_settings import *
LITEFS_DEPLOY = {"DOMAINS": ["testserver"], "PUBLIC_UPLOADS": ["avatars/"]}
LITEFS = json.loads(os.environ["LITEFS_TEST_LITEFS"])
MEDIA_ROOT = os.environ["MEDIA_ROOT"]
configure_node(globals(), {"default": "db.sqlite3"}, shares_media=True)
LITEFS |= json.loads(os.environ["LITEFS_TEST_LITEFS"])
del MIDDLEWARE[0]  # the nodes run no web server
"""
MODELS = """
import uuid
from django.db import models

class Article(models.Model):
    title = models.CharField(max_length=10, default="é\\t\\\\N\\n")
    text = models.TextField()
    file = models.FileField(upload_to="invoices")
    price = models.DecimalField(max_digits=15, decimal_places=4, default="99999999999.9999")
    ratio = models.FloatField(default=0.1 + 0.2)
    double = models.GeneratedField(expression=models.F("ratio") * 2, output_field=models.FloatField(), db_persist=True)
    is_public = models.BooleanField(default=True)
    updated = models.DateTimeField(auto_now=True)
    duration = models.DurationField(null=True)
    key = models.UUIDField(default=uuid.uuid4, db_column="Key")
    data = models.JSONField(null=True)
    binary = models.BinaryField(default=b"\\0\\xff")
    readers = models.ManyToManyField("auth.User")

class Review(Article):
    day = models.DateField(auto_now_add=True)
"""
HELPERS = """
from django.apps import apps
from django.test import Client
from huey.contrib.djhuey import HUEY

@HUEY.task()
@HUEY.lock_task("one")
def echo(text):
    return text

def rows():
    models = [model for model in apps.get_models(include_auto_created=True) if "litefs" not in model._meta.app_label]
    return {model._meta.label: repr(list(model.objects.order_by("pk").values())) for model in models}

def get(url, session=""):
    response = Client(headers={"Cookie": f"sessionid={session}"}).get(url)
    return response.getvalue() if response.status_code == 200 else response.status_code
"""
IMPORTS = """
import json
from datetime import timedelta
from django.core.cache import caches
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.core.management import call_command
from helpers import *
INVOICE = bytes(range(256)) * 5000
"""
FILL = """
call_command("makemigrations", "shop")
call_command("litefs_migrate")
call_command("createcachetable")
client = Client()
client.force_login(User.objects.create_superuser("ada"))
review = Review.objects.create(file=ContentFile(INVOICE, "März.pdf"), duration=-timedelta(1, 2, 3), data={"a": [None]})
review.readers.add(User.objects.get())
for name in ("avatars/a b.png", "deleted.txt"):
    default_storage.save(name, ContentFile(b"small"))
deleted = default_storage.url("deleted.txt")
default_storage.delete("deleted.txt")
links = [review.file.url, default_storage.url("avatars/a b.png"), deleted]
for content in (b"first", b"second"):
    default_storage.delete("invoices/replaced.txt")
    links.append(default_storage.url(default_storage.save("invoices/replaced.txt", ContentFile(content))))
Article.objects.create(text="".join(f'<a href="{link}">' for link in links))
Article.objects.create(pk=70).delete()
caches["shared"].set("visits", 7, 3600)
echo("interrupted")
HUEY.dequeue()
HUEY.lock_task("one").acquire()
echo("waiting")
echo.schedule(("later",), delay=3600)
"""
CHECK_LINKS = """
signed, public, deleted, first, second = Article.objects.get(pk=2).text.split('"')[1::2]
unsigned = signed.partition("?")[0]
assert get(signed) == get(signed + "?v=2") == INVOICE
assert get(Review.objects.get().file.url) == INVOICE
assert get(public) == b"small"
assert get(deleted) == 404
assert get(first) in (403, 404)
assert get(second) == get(default_storage.url("invoices/replaced.txt")) == b"second"
assert get(unsigned) == get(signed + "x") == 403
assert get(unsigned.replace("/media/", "/media/avatars/../")) == 404
assert get(unsigned, Session.objects.get().pk) == INVOICE
assert Review.objects.get().file.read() == INVOICE
assert caches["shared"].get("visits") == 7
print(json.dumps(rows()))
"""
CHECK_NEW_ID = """
article = Article.objects.create()
assert article.pk == {}, article.pk
article.delete()
"""
CHECK_TASKS = """
tasks = [*HUEY.read_schedule(), HUEY.dequeue()]
assert [HUEY.execute(task) for task in tasks] == ["interrupted", "waiting"]
assert HUEY.dequeue().args == ("later",)
"""


class Project:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.data = path.with_name("data")
        (path / "shop").mkdir(parents=True)
        self.data.mkdir()
        self.append("manage.py", MANAGE)
        self.append("site_settings.py", SETTINGS)
        self.append("node_settings.py", NODE_SETTINGS)
        self.append("site_urls.py", "from django.urls import path\nurlpatterns = []\n")
        self.append("helpers.py", HELPERS)
        self.append("shop/__init__.py", "")
        self.append("shop/models.py", MODELS)

    def append(self, name: str, text: str) -> None:
        with (self.path / name).open("a") as file:
            file.write(text)

    def run(self, script: str, code: int = 0) -> str:
        environment = os.environ | {
            "DJANGO_SETTINGS_MODULE": "site_settings",
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }
        command = ["bash", "-eo", "pipefail", "-c", script]
        ended = subprocess.run(command, cwd=self.path, env=environment, capture_output=True, text=True, timeout=120)
        assert ended.returncode == code, ended.stderr
        return ended.stderr + ended.stdout

    def check(self, code: str) -> Any:
        """Check the links, run this code, and return all rows."""
        script = shlex.quote(IMPORTS + CHECK_LINKS + code)
        return printed_rows(self.run(f"python manage.py shell --command {script}"))

    def set_title(self, title: str) -> None:
        with closing(sqlite3.connect(self.data / "db.sqlite3", isolation_level=None)) as database:
            database.execute("UPDATE shop_article SET title = ?", [title])


def printed_rows(output: str) -> Any:
    (line,) = (line for line in output.splitlines() if line.startswith("{"))
    return json.loads(line)


def start(cluster: Cluster, project: Project) -> None:
    for node in cluster.nodes:
        node.litefs["SHARED_DIRECTORIES"] = {MEDIA: str(node.media)}
        node.member["URL"] = node.url  # shared directories require one
        node.environment |= {
            "MEDIA_ROOT": str(node.media),
            "DJANGO_SETTINGS_MODULE": "node_settings",
            "PYTHONPATH": f"{project.path}:{ROOT}",
            "NODE": node.name,
            "LITEFS_SECRET": SECRET,
        }
    cluster.start()


def stop_writes(cluster: Cluster) -> Node:
    """Return the last primary."""
    last = cluster.primary
    for node in cluster.others(last):
        assert node.stop() == 0
    last.wait_for(lambda: "no-primary" in last.run_command("litefs_status").stdout, "the status reports no primary")
    assert "NotPrimaryError" in last.run_command("shell", "--traceback", "--command=Article.objects.create()").stdout
    return last


def move_to_sqlite(node: Node, project: Project) -> None:
    for line in code_after(BY_HAND, "the uploads on web1:").replace("/var/lib/mysite", str(project.data)).splitlines():
        node.succeed(*shlex.split(line.removeprefix("mysite-manage ")))
    project.run(code_after(PAGE, "litefs_django from each database:"))
    project.append("site_settings.py", code_after(PAGE, "Use Django's own backends:"))
    (project.data / "versions.json").write_text(node.succeed("litefs_files", "--skip-checks", "versions"))
    project.append("site_settings.py", code_after(PAGE, "the versions to the settings:"))
    project.append("site_urls.py", code_after(PAGE, "to the end of `urls.py`:"))
    project.append("signed_storage.py", code_after(PAGE, "as `signed_storage.py`:"))
    project.append("site_settings.py", code_after(PAGE, "the default storage:"))
    project.append("site_settings.py", code_after(PAGE, "is not atomic:"))
    project.run(code_after(PAGE, "and their locks:"))
    project.append("site_settings.py", code_after(PAGE, "the database on the nodes:"))


def move_to_postgresql(database: dict[str, Any], project: Project) -> None:
    project.append("site_settings.py", f"DATABASES['default'] = {database}\n")
    project.append("copy_rows.py", code_after(PAGE, "as `copy_rows.py`:"))
    commands = code_after(PAGE, "and then delete it:")
    project.set_title("more than ten characters")
    assert "value too long" in project.run(commands, code=1)
    project.set_title("é\t\\N\n")
    lines = project.run(commands).splitlines()
    not_copied = {line.removeprefix("Not copied: ") for line in lines if line.startswith("Not copied: ")}
    assert not_copied == {"django_migrations", "task", "schedule", "kv", "counter"}


def test_rows_files_and_links(make_cluster: MakeCluster, tmp_path: Path) -> None:
    project = Project(tmp_path / "mysite")
    cluster = make_cluster(tables=False)
    start(cluster, project)
    rows = printed_rows(cluster.primary.succeed("shell", "--command", IMPORTS + FILL + CHECK_LINKS))

    last = stop_writes(cluster)
    move_to_sqlite(last, project)
    last.clean_up()
    assert project.check(CHECK_NEW_ID.format(71) + CHECK_TASKS) == rows
    assert sorted(path.name for path in (project.data / "media").iterdir()) == ["avatars", "invoices"]
    assert (project.data / "db.sqlite3").stat().st_size < 1_000_000

    with postgresql() as database:
        if database is None:
            pytest.skip("PostgreSQL is not installed")
        move_to_postgresql(database, project)
        (project.data / "db.sqlite3").unlink()
        assert project.check(CHECK_NEW_ID.format(72)) == rows


def test_deploy_commands_parse() -> None:
    parser = litefs_deploy.Command().create_parser("manage.py", "litefs_deploy")
    lines = [line for line in PAGE.splitlines() if line.startswith("python manage.py litefs_deploy")]
    parsed = [parser.parse_args(shlex.split(line, comments=True)[3:]) for line in lines]
    actions = [options.subcommand for options in parsed]
    assert actions == ["stop", "stop", "status", "download", "manage", "secret-key"]
