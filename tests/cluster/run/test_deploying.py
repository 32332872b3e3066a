"""Rolling out a release to three running nodes, with the steps of docs/howto/operate_by_hand.md."""

import os
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.node import Node

MODELS = """
from django.db import models
class Note(models.Model):
    text = models.TextField()
"""
FIRST = """
from django.db import migrations, models
class Migration(migrations.Migration):
    operations = [migrations.CreateModel("Note", [("id", models.BigAutoField(primary_key=True)),
                                                  ("text", models.TextField())])]
"""
NEW_FIELD = "    tag = models.TextField(default='', db_default='')\n"
SECOND = """
from django.db import migrations, models
class Migration(migrations.Migration):
    dependencies = [("notes", "0001_first")]
    operations = [migrations.AddField("Note", "tag", models.TextField(default="", db_default=""))]
"""
# POST creates a note. Each response contains the release and the last note.
PAGE = """
from django.http import HttpResponse
from django.urls import path
from notes.models import Note
def page(request):
    if request.method == "POST":
        Note.objects.create(text=request.body.decode())
    return HttpResponse(f"{'new' if hasattr(Note, 'tag') else 'old'} {Note.objects.latest('pk').text}")
urlpatterns = [path("", page)]
"""


def make_release(directory: Path, *, is_new: bool) -> Path:
    migrations = directory / "notes" / "migrations"
    migrations.mkdir(parents=True)
    for package in (migrations, migrations.parent):
        (package / "__init__.py").touch()
    (directory / "page.py").write_text(PAGE)
    (directory / "notes" / "models.py").write_text(MODELS + (NEW_FIELD if is_new else ""))
    (migrations / "0001_first.py").write_text(FIRST)
    if is_new:
        (migrations / "0002_tag.py").write_text(SECOND)
    return directory


def migrate(node: Node, release: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run litefs_migrate of a release that the node's server has not loaded."""
    return node.run_command("litefs_migrate", "--pythonpath", str(release), *arguments)


def read(node: Node) -> str:
    return node.fetch("GET", "/").text


@contextmanager
def continuous_requests(*asking: Callable[[], str]) -> Iterator[list[list[str]]]:
    """Call each function repeatedly in its own thread. Yield their answers, including errors."""
    stopping = threading.Event()
    answers: list[list[str]] = [[] for _ in asking]

    def ask(one: Callable[[], str], said: list[str]) -> None:
        while not stopping.wait(0.05):
            try:
                said.append(one())
            except OSError as error:
                said.append(f"failed: {error}")

    threads = [threading.Thread(target=ask, args=pair) for pair in zip(asking, answers, strict=True)]
    for thread in threads:
        thread.start()
    try:
        yield answers
    finally:
        stopping.set()
        for thread in threads:
            thread.join()


@pytest.mark.exhaustive
def test_no_request_fails(make_cluster: MakeCluster, tmp_path: Path) -> None:
    old, new = make_release(tmp_path / "old", is_new=False), make_release(tmp_path / "new", is_new=True)
    django = {"INSTALLED_APPS": ["litefs_django", "notes"], "ROOT_URLCONF": "page", "DATABASE": {"CONN_MAX_AGE": None}}
    cluster = make_cluster(
        server="gunicorn", server_options=["--threads=1"], django=django, LEASE_TTL=LONG_LEASE, READS=["*"]
    )
    for node in cluster.nodes:
        node.install(old)
    cluster.start("--migrate")
    primary, replicas = cluster.primary, cluster.replicas
    written: list[str] = []

    def write() -> str:
        written.append(f"note {len(written)}")
        return primary.fetch("POST", "/", written[-1].encode()).text

    def wait_for_writes() -> None:
        count = len(written)
        cluster.wait_for(lambda: len(written) > count + 10, "more notes are written")

    write()
    cluster.wait_equal()
    with continuous_requests(write, *(partial(read, node) for node in cluster.nodes)) as answers:
        checked = migrate(replicas[0], new, "--check")
        assert checked.returncode == 1
        assert f"{replicas[0].name}: database 'default' (db.sqlite3) lacks notes.0002_tag" in checked.stdout
        migrated = migrate(primary, new)
        assert migrated.returncode == 0, migrated.stdout
        wait_for_writes()  # of the old release, to the migrated table
        cluster.wait_for(lambda: migrate(replicas[1], new, "--check").returncode == 0, "all nodes have the migration")
        for node in (*replicas, primary):
            node.install(new)
            os.kill(node.pid, signal.SIGHUP)
            node.wait_for(lambda: read(node).startswith("new "), "the new release answers")  # noqa: B023
        wait_for_writes()
    assert {said.split()[0] for one in answers for said in one} == {"old", "new"}
    assert all(said.endswith(f" note {number}") for number, said in enumerate(answers[0], 1))
    cluster.wait_for(lambda: set(map(read, cluster.nodes)) == {f"new {written[-1]}"}, "all nodes have the last note")
