"""The warning about the DNS record of a dead machine."""

from typing import Any
from unittest.mock import Mock

import pytest

from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.review.description import check_records


@pytest.mark.parametrize(
    ("count", "options", "codes"),
    [(3, {}, ["W115"]), (1, {}, []), (3, {"dns": "hetzner"}, []), (3, {"balancer": True}, [])],
)
def test_several_machines_need_managed_records(count: int, options: dict[str, Any], codes: list[str]) -> None:
    machines = {f"web{number}": f"10.0.0.{number}" for number in range(1, count + 1)}
    site = Mock(deploy=DeploySettings(domains=["site.test"], machines=machines, **options))
    assert [finding.code for finding in check_records(site)] == codes
