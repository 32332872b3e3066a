"""`litefs_on_primary`, started on each node, while the primary changes."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster

# It notes its start outside of the database, and writes once the file `end` exists.
JOB = """
import pathlib, time
from tests.support.project.models import Tag
directory = pathlib.Path({!r})
with open(directory / "starts", "a") as starts:
    starts.write("x")
while not (directory / "end").exists():
    time.sleep(0.02)
Tag.objects.get_or_create(name="billed")
"""
ASK = "from litefs_django.jobs.cron import _starts_jobs as ask; print(ask({!r}), ask({!r}))"
# It runs a job, and pauses between the claim and the start until the file `continue` exists.
SLOW_START = """
import pathlib, time
from django.core.management import call_command
from litefs_django.jobs.cron_claims import JobRun
directory = pathlib.Path({!r})
claim = JobRun.claim
def claim_and_pause(*arguments):
    is_claimed = claim(*arguments)
    (directory / "claimed").touch()
    while not (directory / "continue").exists():
        time.sleep(0.02)
    return is_claimed
JobRun.claim = claim_and_pause
call_command(*{!r})
"""


def job(directory: Path) -> list[str]:
    return ["litefs_on_primary", "shell", "--no-imports", "--command", JOB.format(str(directory))]


def test_a_switchover_lets_a_job_finish_and_starts_it_no_more(cluster: Cluster, tmp_path: Path) -> None:
    old = cluster.primary
    new, other = cluster.replicas
    with ThreadPoolExecutor() as pool:
        try:
            running = pool.submit(old.succeed, *job(tmp_path))
            cluster.wait_for((tmp_path / "starts").exists, "the job has begun")
            assert other.succeed(*job(tmp_path)) == ""
            promoting = pool.submit(cluster.promote, new)
            old.wait_for_line("waiting for a cron job to end")
            old.tag("meanwhile")
        finally:
            (tmp_path / "end").touch()
        running.result()
        promoting.result()
    assert f"{old.name!r} has just started it" in new.succeed(*job(tmp_path))
    assert (tmp_path / "starts").read_text() == "x"
    assert new.tags() == ["meanwhile", "billed"]
    # A replica asks this before it gives up a run.
    assert other.succeed("shell", "--no-imports", "--command", ASK.format(old.name, new.name)) == "False True\n"
    # A second start on one node is a second run.
    new.succeed(*job(tmp_path))
    assert (tmp_path / "starts").read_text() == "xx"


@pytest.mark.slow
def test_a_node_that_loses_the_role_gives_its_claim_back(start_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = start_cluster(tables=True)
    old, others = cluster.primary, cluster.replicas
    (tmp_path / "end").touch()
    slow_start = SLOW_START.format(str(tmp_path), job(tmp_path))
    with ThreadPoolExecutor() as pool:
        try:
            runs = [pool.submit(old.succeed, "shell", "--no-imports", "--command", slow_start)]
            cluster.wait_for((tmp_path / "claimed").exists, "the run is claimed")
            runs += [pool.submit(node.succeed, *job(tmp_path)) for node in others]
            with old.paused("all"):
                cluster.wait_primary(others)
            new = cluster.wait_settled()
            assert not (tmp_path / "starts").exists()
        finally:
            (tmp_path / "continue").touch()
        for run in runs:
            run.result()
    assert new is not old
    assert (tmp_path / "starts").read_text() == "x"
    assert new.tags() == ["billed"]
    assert new.query("SELECT node FROM litefs_job_claims") == [[new.name]]


@pytest.mark.exhaustive
def test_a_job_that_is_due_in_a_failover_runs_once(start_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = start_cluster(tables=True, LEASE_TTL=8)
    survivors = cluster.replicas
    (tmp_path / "end").touch()
    cluster.primary.kill()
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(lambda node: node.succeed(*job(tmp_path)), survivors)) == ["", ""]
    assert (tmp_path / "starts").read_text() == "x"
    assert cluster.wait_primary(survivors).tags() == ["billed"]
