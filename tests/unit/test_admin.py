"""The page "LiteFS cluster" with made-up states of the cluster. tests/faults/test_admin.py uses real nodes."""

from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from django.conf import settings
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission, User
from django.contrib.sessions.backends.db import SessionStore
from django.core.management import call_command
from django.test import Client
from django.utils import timezone

from litefs_django import node
from litefs_django.conf import site_conf
from litefs_django.health.backup import BackupReport
from litefs_django.health.rules import Problem, Rule
from litefs_django.health.status.cluster_results import ClusterStatus, Event
from litefs_django.health.status.results import NodeStatus
from litefs_django.litefs.positions import Position
from tests.support.messages import NO_PRIMARY
from tests.unit.database import django_db_setup

__all__ = ["django_db_setup"]

pytestmark = pytest.mark.django_db

CLUSTER = "/admin/litefs_django/node/"
PROMOTE = f"{CLUSTER}node2/promote/"

PRIMARY = NodeStatus(
    name="node1",
    role="primary",
    positions={"db.sqlite3": Position(31, "8f2a60e1c0d3b4a5")},
    free_space=3 << 30,
    uptime=7230.0,
    version="0.1",
)
REPLICA = NodeStatus(name="node2", role="replica", primary="node1", lag=0.24, positions=PRIMARY.positions)
EVENTS = tuple(Event(datetime(2026, 5, 1, hour, tzinfo=UTC), "node1", f"event {hour}") for hour in (9, 10))
HEALTHY = ClusterStatus(this="node1", nodes=(PRIMARY, REPLICA), problems=(), events=EVENTS)


@pytest.fixture
def promoted(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Make the cluster elect its primary. Return the names of the nodes that the page promotes."""
    names: list[str] = []
    litefs = {**settings.LITEFS, "LEADER_ELECTION": "raft"}
    del litefs["PRIMARY"]
    monkeypatch.setattr(settings, "LITEFS", litefs)
    site_conf.read.cache_clear()
    monkeypatch.setattr(node, "cluster_status", lambda: HEALTHY)
    monkeypatch.setattr(node, "primary", lambda: site_conf.get_settings().cluster.get("node1"))
    monkeypatch.setattr(node, "promote", lambda name, **options: names.append(name))
    yield names
    monkeypatch.undo()
    site_conf.read.cache_clear()


def log_in(*permissions: str, enforce_csrf_checks: bool = False) -> Client:
    user = User.objects.create_user("ada", is_staff=True)
    user.user_permissions.set(Permission.objects.filter(codename__in=permissions))
    client = Client(enforce_csrf_checks=enforce_csrf_checks)
    client.force_login(user)
    return client


def test_healthy_cluster(admin_client: Client, promoted: list[str]) -> None:
    text = admin_client.get(CLUSTER, {"status": ""}).text
    for part in (
        "node1 is the primary.",
        "All nodes are healthy.",
        "db.sqlite3: 31",
        "3.0\xa0GB",
        "2\xa0hours",
        "0.2 s",
        "2026-05-01 04:00:00",  # in TIME_ZONE
    ):
        assert part in text
    assert text.index("event 10") < text.index("event 9")
    assert f'href="{PROMOTE}"' in text
    assert f"{CLUSTER}node1/promote/" not in text


def test_backup(admin_client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    tested = BackupReport(
        database="db.sqlite3",
        node="node1",
        behind=0.8,
        tested_at=timezone.now() - timedelta(hours=5),
        untested_for=18000.0,
    )
    backups = (tested, replace(tested, database="new.sqlite3", tested_at=None))
    monkeypatch.setattr(node, "cluster_status", lambda: replace(HEALTHY, backups=backups))
    text = admin_client.get(CLUSTER, {"status": ""}).text
    for part in ("new.sqlite3", "1 s", "5\xa0hours ago", "not yet"):
        assert part in text


def test_standby(admin_client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node, "cluster_status", lambda: replace(HEALTHY, standbys=("node2",)))
    text = admin_client.get(CLUSTER, {"status": ""}).text
    assert text.index("standby: receives each write") > text.index("node2")
    alone = replace(HEALTHY, alone_since=datetime(2026, 5, 1, 9, tzinfo=UTC))
    monkeypatch.setattr(node, "cluster_status", lambda: alone)
    text = admin_client.get(CLUSTER, {"status": ""}).text
    assert text.count("without a standby since 2026-05-01 04:00:00") == 1  # in TIME_ZONE


def test_problems(admin_client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    down = NodeStatus(name="node2", error="Connection refused.")
    problems = (Problem("node2: Connection refused.", "Start <it>.", "node2"), Problem("No node is primary."))
    status = replace(HEALTHY, nodes=(replace(PRIMARY, role="replica"), down), problems=problems)
    monkeypatch.setattr(node, "cluster_status", lambda: status)
    text = admin_client.get(CLUSTER, {"status": ""}).text
    for part in ("No node is primary.", "2 problems found.", "Start &lt;it&gt;.", "no answer", 'alt="Yes"', 'alt="No"'):
        assert part in text


def test_a_dead_node_is_one_problem(admin_client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    problems = tuple(rule.problem("Down.", "node2") for rule in (Rule.NODE_DOWN, Rule.VOTER_UNREACHABLE))
    monkeypatch.setattr(node, "cluster_status", lambda: replace(HEALTHY, problems=problems))
    assert "1 problem found." in admin_client.get(CLUSTER, {"status": ""}).text


def test_first_page_does_not_ask_the_nodes(admin_client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node, "cluster_status", lambda: pytest.fail("The page asked the nodes."))
    text = admin_client.get(CLUSTER).text
    assert 'content="0; url=?status"' in text


def test_disabled(admin_client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(settings, "LITEFS", {"ENABLED": False})
    assert "LiteFS is disabled" in admin_client.get(CLUSTER, {"status": ""}).text
    assert "LiteFS is disabled" in admin_client.post(PROMOTE).text


def test_index(admin_client: Client) -> None:
    text = admin_client.get("/admin/").text
    assert f'<a href="{CLUSTER}">LiteFS cluster</a>' in text
    assert f'<a href="{CLUSTER}" class="viewlink"' in text


def test_without_permissions(promoted: list[str]) -> None:
    client = log_in()
    assert CLUSTER not in client.get("/admin/").text
    assert client.get(CLUSTER).status_code == client.post(PROMOTE).status_code == 403
    assert not promoted


def test_permission_to_view(promoted: list[str]) -> None:
    client = log_in("view_node")
    text = client.get(CLUSTER, {"status": ""}).text
    assert "node1 is the primary." in text
    assert "Make primary" not in text
    assert client.get(PROMOTE).status_code == client.post(PROMOTE).status_code == 403
    assert not promoted


def test_permission_to_promote(promoted: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """All writes come first: afterwards the node is a replica."""
    monkeypatch.setattr(settings, "SESSION_SAVE_EVERY_REQUEST", True)
    client = log_in("view_node", "promote_node")
    assert "Make node2 the primary" in client.get(PROMOTE).text
    assert not promoted
    assert not LogEntry.objects.exists()

    def promote(name: str, **options: float) -> None:
        assert LogEntry.objects.get().object_repr == name
        promoted.append(name)
        monkeypatch.setattr(SessionStore, "save", lambda *args, **options: pytest.fail("The session was saved."))

    monkeypatch.setattr(node, "promote", promote)
    response = client.post(PROMOTE)
    assert (response.status_code, response["Location"]) == (302, CLUSTER)
    assert promoted == ["node2"]


def test_csrf(promoted: list[str]) -> None:
    client = log_in("view_node", "promote_node", enforce_csrf_checks=True)
    assert client.post(PROMOTE).status_code == 403
    assert not promoted


def test_refused_promotion(admin_client: Client, promoted: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    assert "&#x27;node9&#x27; is not one of" in admin_client.post(f"{CLUSTER}node9/promote/").text
    monkeypatch.setattr(node, "primary", lambda: None)
    assert f"{NO_PRIMARY}." in admin_client.get(PROMOTE).text
    assert f"{NO_PRIMARY}." in admin_client.post(PROMOTE).text
    assert not promoted
    assert not LogEntry.objects.exists()


def test_fixed_primary(admin_client: Client) -> None:
    text = admin_client.get(PROMOTE).text
    assert "Stop litefs_run on all nodes, node1 first.<br>" in text
    assert "<form method" not in text


def test_commands_that_read_all_models(capsys: pytest.CaptureFixture[str]) -> None:
    """The model has no table and no migrations."""
    call_command("makemigrations", check=True)
    call_command("dumpdata", "litefs_django", use_base_manager=True)
    assert capsys.readouterr().out.split("\n")[:2] == ["No changes detected", "[]"]
