"""`litefs_on_primary`, as cron runs it on all nodes, and the error of a replica without it."""

import pytest

from tests.support.cluster import Cluster
from tests.support.commands import fail, fail_with_traceback, run, succeed
from tests.support.fixtures import MakeCluster
from tests.support.machine import wait_until
from tests.support.messages import DID_NOT_RUN

pytestmark = pytest.mark.slow

CREATE = "litefs_on_primary", "createsuperuser", "--noinput", "--username=bob", "--email=bob@example.com"


def test_only_the_primary_runs_the_command(start_cluster: MakeCluster) -> None:
    primary, replica = start_cluster(2, bare=True, tables=True).nodes
    assert run(replica, *CREATE) == (0, "", "")
    error, fix = fail(replica, *CREATE[1:], "--skip-checks").splitlines()
    assert "NotPrimaryError: Database 'default' cannot be written" in error
    assert fix.endswith(f"'node1' (node1): python -m django {' '.join(CREATE[1:])} --skip-checks")
    assert fail_with_traceback(replica, *CREATE[1:], "--traceback").endswith(" --traceback")
    succeed(replica, "check")
    assert succeed(primary, *CREATE) == "Superuser created successfully.\n"
    assert "That username is already taken" in fail(primary, *CREATE)


def test_an_unknown_primary_is_an_error(pair: Cluster) -> None:
    """Cron mails the error. Otherwise, nobody would notice that the command runs on no node."""
    primary, replica = pair.nodes
    primary.kill()
    start = f"CommandError: clearsessions {DID_NOT_RUN}"
    expected = 1, "", f"{start} 'node2': no primary is known.\n"
    wait_until(lambda: run(replica, "litefs_on_primary", "clearsessions") == expected, "node2 has no primary")
