"""A check of the databases that fails. The node is a fake: a real one cannot be made to fail at just this moment."""

import errno
from unittest.mock import Mock

import pytest

from litefs_django.supervisor.control_requests import ControlRequests


def test_failed_check_does_not_pass(caplog: pytest.LogCaptureFixture) -> None:
    requests = Mock()
    requests.config.name = "web2"
    requests.litefs.repair.is_damaged = False
    requests.health.disk.problem = ""
    progress: list[str] = []
    assert not ControlRequests._check(requests, {}, progress.append)

    requests.health.check_databases.side_effect = OSError(errno.EMFILE, "Too many open files")
    assert ControlRequests._check(requests, {}, progress.append)
    assert progress[-1].startswith("web2 cannot check its databases")
    assert "Too many open files" in caplog.text
