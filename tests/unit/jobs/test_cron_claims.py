"""The claims of cron jobs. tests/cluster/run/test_cron.py tries them on a cluster."""

import pytest
from django.db import connection

from litefs_django.jobs.cron_claims import MAX_WAIT, TABLE, Claim, JobRun
from tests.unit.database import django_db_setup

__all__ = ["django_db_setup"]

pytestmark = pytest.mark.django_db


def run(node: str, due: float, previous: float | None = None, job: str = "bill") -> JobRun:
    return JobRun(alias="default", job=job, node=node, due=due, previous=previous)


@pytest.mark.parametrize(
    ("later", "is_same"),
    [
        (run("web2", 600), True),
        (run("web2", 599.5, previous=539.5), True),  # before the minute's boundary
        (run("web2", 580), True),
        (run("web2", 625, previous=565), True),
        (run("web2", 601, previous=9999), True),  # the clock was corrected
        (run("web2", 660, previous=600), False),  # the next minute
        (run("web2", 655), False),
        (run("web2", 540), False),
        (run("web2", 605, previous=600), False),  # every five seconds
        (run("web1", 601), False),  # by hand, again
        (run("web2", 600, job="clean"), False),
    ],
)
def test_a_later_primary_starts_only_other_runs(later: JobRun, is_same: bool) -> None:
    assert not later.find_claims()
    assert run("web1", 600).claim(None)
    assert later.find_claims() == ({Claim("web1")} if is_same else set())
    assert later.claim(None) != is_same


def test_a_claim_can_be_repeated_after_an_unknown_outcome() -> None:
    assert run("web1", 600).claim(None)
    assert run("web1", 600).claim(None)


def test_old_claims_are_deleted() -> None:
    now = 10 * MAX_WAIT
    for due in (0, 100 * MAX_WAIT, now - MAX_WAIT, now):
        run("web1", due, job=str(due)).claim(None)
    with connection.cursor() as cursor:
        assert cursor.execute(f"SELECT due FROM {TABLE}").fetchall() == [(now - MAX_WAIT,), (now,)]


def test_only_one_node_replaces_a_claim_that_was_given_back() -> None:
    assert run("web1", 600).claim("a1")
    given_back = run("web2", 600).find_claims()
    assert not run("web2", 600).claim("b2")
    assert run("web2", 600).claim("b2", given_back)
    assert not run("web3", 600).claim("c3", given_back)
    assert not run("web1", 600).claim("a2")
    assert run("web3", 600).find_claims() == {Claim("web2", "b2")}


def test_a_new_claim_of_the_same_node_stays() -> None:
    assert run("web1", 600).claim("a1")
    given_back = run("web2", 600).find_claims()
    assert run("web1", 600).claim("a2")
    assert not run("web2", 600).claim("b2", given_back)


def test_the_table_of_format_11() -> None:
    with connection.cursor() as cursor:
        cursor.execute(f"CREATE TABLE {TABLE} (job text, due real, node text)")
        cursor.execute(f"INSERT INTO {TABLE} VALUES ('bill', 600, 'web1')")
    assert run("web2", 600).find_claims() == {Claim("web1")}
    assert not run("web2", 600).claim("b1")
    assert run("web2", 660).claim("b2")
    assert run("web1", 660).find_claims() == {Claim("web2", "b2")}
