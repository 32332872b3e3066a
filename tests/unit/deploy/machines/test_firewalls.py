"""When a silent port 80 stops a deploy. tests/system/deploy/test_refusals.py has a real firewall."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from litefs_django.deploy.commands import prechecks
from litefs_django.deploy.commands.clearance import Clearance
from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.machines import firewalls
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.facts import Facts, Listener
from tests.unit.deploy.disk import write


@pytest.mark.parametrize(
    ("case", "result"),
    [
        ({}, "refusal"),
        ({"silent": [80, 22], "listeners": [Listener(2222, "sshd")]}, "refusal"),
        ({"generation": 1}, "refusal"),
        ({"silent": []}, ""),
        ({"silent": [80, 22]}, ""),  # behind a jump host
        ({"balancer": True}, ""),
        ({"block": "{% block tls %}tls /etc/site.pem /etc/site.key{% endblock %}"}, ""),
        ({"block": "{% block acme %}dns provider{% endblock %}"}, ""),
    ],
)
def test_port_80(case: dict[str, Any], result: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def connect(target: tuple[str, int], timeout: float) -> MagicMock:
        if target[1] in case.get("silent", [80]):
            raise TimeoutError
        if target[1] == 80:
            raise ConnectionRefusedError
        return MagicMock()

    monkeypatch.setattr("socket.create_connection", connect)
    monkeypatch.setattr(firewalls, "public_address", lambda *_: "127.0.0.1")
    write(tmp_path, {"litefs_deploy/public.Caddyfile": '{% extends "public.Caddyfile" %}' + case.get("block", "")})
    deploy = DeploySettings(domains=["site.test"], machines={"web1": "host"}, balancer="balancer" in case)
    cluster = Cluster(deploy, console := Mock(verbosity=1))
    cluster.machines[0].facts = Facts(generation=case.get("generation", 0), listeners=case.get("listeners", []))
    deployment = Mock(project=tmp_path, file=Mock(path=tmp_path / "settings.py"), cluster=cluster, console=console)
    clearance = Clearance(deployment)
    clearance.checked = Mock(builder=Mock(site={}))
    prechecks._check_port_80(deployment, clearance, firewalls.find_dropping(cluster))
    assert ("port 80 of web1" in str(clearance.refusals)) == (result == "refusal")
