"""Sites that use the database while Django loads them."""

from pathlib import Path

import pytest

from tests.support.connections import run_python
from tests.support.fixtures import MakeCluster
from tests.support.messages import QUERY_AT_IMPORT

MODULES = {
    "__init__.py": "",
    "models.py": "from django.db import connection\nconnection.cursor().execute('SELECT count(*) FROM cluster_author')",
    "apps.py": """
import logging
from django.apps import AppConfig

class Config(AppConfig):
    name = "eager"

    def ready(self):
        from tests.support.project.models import Tag
        from tests.support.project.log_handler import DatabaseHandler
        logging.getLogger().addHandler(DatabaseHandler())
        logging.getLogger().addHandler(logging.StreamHandler())
        logging.warning("loading")
        Tag.objects.update_or_create(name="first", defaults={"name": "first"})
        Tag.objects.filter(name="outdated").delete()
        assert Tag.objects.filter(name="waiting").update(name="claimed") == 0
""",
}


@pytest.mark.slow
def test_queries_at_import_and_in_ready(start_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = start_cluster(2, election="static", server="gunicorn")
    primary, replica = cluster.nodes
    (tmp_path / "release/eager").mkdir(parents=True)
    for name, code in MODULES.items():
        (tmp_path / "release/eager" / name).write_text(code)
    for node in cluster.nodes:
        node.install(tmp_path / "release")
        node.django["MORE_APPS"] = ["eager"]
    assert "The site adds a row at import or in ready()" in replica.run_command("check").stdout

    for node in cluster.nodes:
        node.stop()
    assert QUERY_AT_IMPORT in primary.run_command("check").stdout
    assert "Traceback" not in primary.run_command("litefs_status").stdout
    # The primary needs its standby, which must not load the app before the row exists.
    replica.django["MORE_APPS"] = []
    cluster.start()
    replica.stop()
    replica.django["MORE_APPS"] = ["eager"]
    replica.start_and_wait()
    assert replica.found("Skipped on a replica of database 'default': 'UPDATE ")
    assert replica.tags() == ["first"]
    primary.succeed("litefs_export", "default", str(tmp_path / "copy"))
    primary.succeed("litefs_import", "default", str(tmp_path / "copy"), "--noinput")
    cluster.wait_equal()
    assert "Healthy" in replica.succeed("litefs_status")


RENAMING = """
from django.apps import AppConfig

class Config(AppConfig):
    name = "renaming"

    def ready(self):
        from tests.support.project.models import Tag
        Tag.objects.filter(name="first").update(name="renamed")
"""


@pytest.mark.exhaustive
def test_a_new_primary_makes_the_skipped_writes(start_cluster: MakeCluster, tmp_path: Path) -> None:
    """In a rolling update, no server of the new release starts on a primary."""
    cluster = start_cluster(server="gunicorn")
    replica = cluster.replica
    run_python(cluster.primary, "from tests.support.project.models import Tag; Tag.objects.create(name='first')")
    (tmp_path / "release/renaming").mkdir(parents=True)
    (tmp_path / "release/renaming/__init__.py").touch()
    (tmp_path / "release/renaming/apps.py").write_text(RENAMING)
    replica.stop()
    replica.install(tmp_path / "release")
    replica.django = replica.django | {"MORE_APPS": ["renaming"]}
    replica.start_and_wait()
    assert replica.tags() == ["first"]
    cluster.wait_voting()
    cluster.primary.succeed("litefs_promote", replica.name)
    replica.wait_for(lambda: replica.tags() == ["renamed"], "the write is made")
    assert len(replica.found("loading the site once more")) == 1
