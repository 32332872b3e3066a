"""Machines that ssh would misread. A stand-in resolves them, so that no name server is asked."""

import re
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines import destinations
from litefs_django.deploy.project.settings_file import SettingsFile


@pytest.fixture(autouse=True)
def only_an_alias_resolves(monkeypatch: pytest.MonkeyPatch) -> None:
    def resolve(destination: str) -> str:
        if destination != "alias:1":
            raise Unreachable(destination)
        return "127.0.0.1"

    monkeypatch.setattr(destinations, "resolve_destination", resolve)


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("root@a.test:2222", "ssh://root@a.test:2222"),
        ("203.0.113.1:22", "ssh://203.0.113.1:22"),
        ("root@[2001:db8::1]:2222", "root@2001:db8::1"),
        ("ssh://root@[2001:db8::1]:2222", "root@2001:db8::1"),
        ("root@[2001:db8::1]", "root@2001:db8::1"),
        ("root@a.test:/srv/site", "root@a.test"),
        ("root@203.0.113.1/32", "root@203.0.113.1"),
        ("https://a.test/", "a.test"),
    ],
)
def test_the_refusal_names_what_works(tmp_path: Path, written: str, meant: str) -> None:
    first = Mock(as_settings=lambda: Mock(machines={"web1": written}))
    with pytest.raises(DeployError, match=re.escape(f"Write {meant!r}.")):
        Deployment(SettingsFile(tmp_path, "production"), first, Mock(), tmp_path, is_named=False)
    destinations.check_destinations({"web1": meant, "web2": "alias:1"})
