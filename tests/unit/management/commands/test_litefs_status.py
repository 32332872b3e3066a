"""litefs_status when no node answers. tests/cluster/test_status.py has real clusters."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.test import override_settings

from litefs_django.health.backup import BackupReport
from litefs_django.health.status.cluster_results import ClusterStatus
from litefs_django.health.status.json_format import as_dict
from litefs_django.health.status.results import Lease, NodeStatus
from litefs_django.management.commands.litefs_status import _backup_row, _lease_rows, _standby_row
from tests.support.machine import SECRET, free_ports

LEASE = Lease(
    holder=None,
    expires_in=None,
    term=1,
    leader=None,
    voters={"web1": True},
    votes=True,
    vote_status="Any words.",
)

TESTED = datetime(2026, 12, 24, 8, tzinfo=UTC)


@contextmanager
def stopped_cluster() -> Iterator[list[int]]:
    ports = free_ports(2)
    nodes = {f"node{port}": {"ADDRESS": "127.0.0.1", "RELAY_PORT": port} for port in ports}
    names = list(nodes)
    with override_settings(LITEFS={"NODES": nodes, "NODE": names[0], "PRIMARY": names[1], "SECRET": SECRET}):
        yield ports


def run(*arguments: str) -> tuple[int, str]:
    """Return the exit code and the output."""
    stdout = StringIO()
    try:
        call_command("litefs_status", *arguments, stdout=stdout)
    except SystemExit as end:
        return int(str(end.code)), stdout.getvalue()
    return 0, stdout.getvalue()


@pytest.mark.parametrize(
    ("holder", "expires_in", "expected"),
    [
        (None, None, "not held"),
        ("web1", 2.34, "web1, expires in 2.3 s unless renewed"),
        ("web1", 0.0, "web1, expired; no other node can take it before a Raft leader is elected"),
    ],
)
def test_lease_row(holder: str | None, expires_in: float | None, expected: str) -> None:
    lease = replace(LEASE, holder=holder, expires_in=expires_in)
    assert next(_lease_rows(lease, "web1")) == ("LEASE", expected)


@pytest.mark.parametrize("votes", [True, False])
def test_votes_row_only_without_votes(votes: bool) -> None:
    rows = dict(_lease_rows(replace(LEASE, votes=votes), "web1"))
    assert rows.get("VOTES") == (None if votes else "Any words.")


def test_witness_that_does_not_answer() -> None:
    witness = NodeStatus(name="web3", role="witness", error="This node is not connected to web3.")
    (node,) = as_dict(ClusterStatus(this="web1", nodes=(witness,), problems=()))["nodes"]
    assert (node["role"], node["answers"]) == ("witness", False)


@pytest.mark.parametrize(
    ("standby", "alone_since", "expected"),
    [
        (None, None, []),
        ("web2", None, [("STANDBY", "web2, which has every acknowledged write")]),
        (None, TESTED, [("STANDBY", "none since 2026-12-24 08:00:00 UTC")]),
    ],
)
def test_standby(standby: str | None, alone_since: datetime | None, expected: list[tuple[str, str]]) -> None:
    status = ClusterStatus(this="web1", nodes=(), problems=(), standby=standby, alone_since=alone_since)
    status = replace(status, standbys=(standby,) if standby else ())
    assert list(_standby_row(status)) == expected
    printed = as_dict(status)
    assert printed["standby"] == standby
    assert printed["alone_since"] == (alone_since and "2026-12-24T08:00:00+00:00")


@pytest.mark.parametrize(("tested_at", "expected"), [(None, "not tested yet"), (TESTED, "last tested 5 hours ago")])
def test_backup(tested_at: datetime | None, expected: str) -> None:
    backup = BackupReport(
        database="db.sqlite3", node="web1", behind=0.84, tested_at=tested_at, untested_for=18001.0, error="Reason."
    )
    assert _backup_row(backup) == ("BACKUP", f"db.sqlite3: 0.8 s behind, {expected}")
    (row,) = as_dict(ClusterStatus(this="web1", nodes=(), problems=(), backups=(backup,)))["backups"]
    assert row == {
        "database": "db.sqlite3",
        "node": "web1",
        "behind": 0.84,
        "tested_at": tested_at and "2026-12-24T08:00:00+00:00",
        "error": "Reason.",
    }


def test_nobody_answers() -> None:
    with stopped_cluster() as (first, second):
        code, printed = run()
    assert code == 1
    assert printed.count("\n  Fix (node-down): Check that node") == 2
    *lines, last = [line for line in printed.splitlines() if not line.startswith("  Fix")]
    assert last.startswith("- The lease is unknown: litefs_run is not running on this node")
    assert lines == [
        "NODE              ROLE       CANDIDATE  LAG  DATABASE  POSITION",
        f"node{first:<5} (here)  no answer",
        f"node{second:<5}         no answer".rstrip(),
        "",
        "Not healthy:",
        f"- node{first}: litefs_run is not running.",
        f"- node{second}: https://127.0.0.1:{second}/info did not answer: Connection refused.",
        "- No node is primary.",
    ]


def test_as_json() -> None:
    with stopped_cluster() as (first, _):
        code, printed = run("--format", "json")
    status: dict[str, Any] = json.loads(printed)
    assert code == 1
    assert status["healthy"] is False
    assert len(status["reasons"]) == 4
    assert [problem["id"] for problem in status["problems"]] == [
        "node-down",
        "node-down",
        "no-primary",
        "lease-unknown",
    ]
    assert status["nodes"][0].pop("free_space") > 0
    assert status["nodes"][0] == {
        "name": f"node{first}",
        "here": True,
        "answers": False,
        "error": "litefs_run is not running.",
        "role": None,
        "primary": None,
        "candidate": None,
        "cluster_id": None,
        "lag": None,
        "positions": {},
        "uptime": None,
        "restarts": None,
        "version": None,
        "written_at": None,
        "in_sync": None,
        "out_of_sync_since": None,
        "distance": None,
        "reason": None,
    }
    assert [node["here"] for node in status["nodes"]] == [True, False]


@override_settings(LITEFS={"MAX_LAG": 0, "MOUNTPATH": ""})
def test_it_names_each_wrong_setting() -> None:
    with pytest.raises(CommandError) as error:
        run()
    assert 'LITEFS["MAX_LAG"]' in str(error.value)
    assert 'LITEFS["MOUNTPATH"]' in str(error.value)
