"""A worker that keeps exiting is reported once. The machines are fakes."""

import json
from unittest.mock import Mock

from litefs_django.deploy.machines import health
from litefs_django.health.rules import Rule


def test_only_the_primary_is_asked_and_only_if_the_status_lacks_the_problem() -> None:
    cluster = Mock(problems=[], primary=Mock(facts=Mock(is_too_old=False)))
    cluster.primary.ask.return_value = json.dumps(["the fault"])
    (problem,) = health.worker_problems(cluster, Mock(workers=["work"]))
    assert "the fault" in problem
    cluster.problems = [Rule.WORKER_EXITS.problem("the fault")]
    assert health.worker_problems(cluster, Mock(workers=["work"])) == []
