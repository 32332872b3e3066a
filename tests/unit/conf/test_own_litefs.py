from pathlib import Path
from typing import Any

import pytest

from litefs_django.cluster.peers.peers import local_litefs_url
from litefs_django.conf.own_litefs import is_own_litefs, missing_route
from litefs_django.conf.parse import parse_settings
from litefs_django.litefs.mount import UNNAMED
from litefs_django.system.errors import SettingsError

PATTERN = {"PRIMARY_URL": "http://{name}.vm.mysite.internal:8000"}
FIXED = {"PRIMARY_URL": "http://primary:8000"}
LISTED = {
    "PRIMARY": "one",
    "SECRET": "s" * 32,
    "NODES": {"this": {"ADDRESS": "b"}, "one": {"ADDRESS": "a", "URL": "http://a:8000"}},
}


@pytest.mark.parametrize(
    ("keys", "named", "name", "url", "fix"),
    [
        (PATTERN, "e2865", "e2865", "http://e2865.vm.mysite.internal:8000", ""),
        (PATTERN, "a@b/", "a@b/", None, "without {name}"),
        (PATTERN, UNNAMED, UNNAMED, None, "without {name}"),
        (PATTERN, "this", "this", None, "own name"),
        (FIXED, UNNAMED, "primary", "http://primary:8000", ""),
        (FIXED, "this", "primary", "http://primary:8000", ""),
        ({}, "e2865", "e2865", None, "PRIMARY_URL"),
        ({"FORWARDING": "replay"}, "e2865", "e2865", None, ""),
        ({"FORWARDING": "replay"}, UNNAMED, UNNAMED, None, "lease.hostname"),
    ],
)
def test_the_way_to_the_primary(keys: dict[str, Any], named: str, name: str, url: str | None, fix: str) -> None:
    settings = parse_settings({"NODE": "this", **keys}, {})
    primary = settings.cluster.find_primary(named)
    assert primary is not None
    assert (primary.name, primary.url) == (name, url)
    found = missing_route(settings, primary)
    assert fix in found if fix else not found


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"PRIMARY_URL": "http://{host}:8000"}, "other than {name}"),
        ({"PRIMARY_URL": "{name}:8000"}, "does not begin with http"),
        ({"PRIMARY_URL": "http://proxy/{name}"}, "has a path"),
        (PATTERN | LISTED, "together with"),
        (PATTERN | {"LEADER_ELECTION": "raft", "SECRET": "s" * 32}, "is 'raft'"),
    ],
)
def test_bad_primary_url(keys: dict[str, Any], message: str) -> None:
    with pytest.raises(SettingsError, match=message):
        parse_settings({"NODE": "this", **keys}, {})


def test_only_a_listed_node_can_be_the_primary_of_listed_ones() -> None:
    cluster = parse_settings({"NODE": "this", **LISTED}, {}).cluster
    assert cluster.find_primary("one") == cluster.nodes[1]
    assert cluster.find_primary("new") is None
    assert cluster.find_primary(UNNAMED) is None


@pytest.mark.parametrize(("keys", "is_own", "port"), [(FIXED, True, 20300), (LISTED, False, 0)])
def test_only_an_own_litefs_is_at_http_port(keys: dict[str, Any], is_own: bool, port: int, tmp_path: Path) -> None:
    settings = parse_settings({"NODE": "this", "HTTP_PORT": 20300, "RUN_PATH": tmp_path, **keys}, {})
    assert is_own_litefs(settings) is is_own
    assert local_litefs_url(settings) == f"http://127.0.0.1:{port}"
