from __future__ import annotations

from typing import Any

import pytest

from litefs_django._litefs.config.own_litefs import missing_route
from litefs_django._litefs.config.parse import parse_settings
from litefs_django._litefs.databases.mount import UNNAMED
from litefs_django._litefs.errors import SettingsError

PATTERN = {"PRIMARY_URL": "http://{name}.vm.mysite.internal:8000"}
FIXED = {"PRIMARY_URL": "http://primary:8000"}
LISTED = {"PRIMARY": "one", "NODES": {"this": {"ADDRESS": "b"}, "one": {"ADDRESS": "a", "URL": "http://a:8000"}}}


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
        (LISTED, UNNAMED, "one", "http://a:8000", ""),
        (LISTED, "new", "new", None, "NODES"),
        (LISTED | {"FORWARDING": "replay"}, "new", "new", None, ""),
    ],
)
def test_the_way_to_the_primary(keys: dict[str, Any], named: str, name: str, url: str | None, fix: str) -> None:
    settings = parse_settings({"NODE": "this", **keys}, {})
    primary = settings.find_primary(named)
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
