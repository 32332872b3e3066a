from typing import Any

from litefs_django.conf.changed_settings import as_text, changes
from litefs_django.conf.parse import parse_settings

LITEFS: dict[str, Any] = {
    "NODE": "web1",
    "NODES": {"web1": {"ADDRESS": "10.0.0.1"}, "web2": {"ADDRESS": "10.0.0.2"}},
    "ALERTS": {"HEARTBEAT_URL": "https://ping.example/password"},
    "SECRET": "x" * 32,
}


def text(databases: dict[str, str], **litefs: Any) -> dict[str, str]:
    return as_text(parse_settings(LITEFS | litefs, databases))


def test_changes_without_secrets() -> None:
    before = text({"default": "db.sqlite3"})
    assert list(changes(before, text({"default": "db.sqlite3"}))) == []
    now = text(
        {"default": "db.sqlite3", "other": "other.sqlite3"},
        NODES={"web1": {"ADDRESS": "10.0.0.1"}, "web2": {"ADDRESS": "10.0.0.3"}},
        ALERTS={"HEARTBEAT_URL": "https://ping.example/changed", "MAIL_ADMINS": True},
        DRAIN_TIME=5,
        SECRET="y" * 32,
    )
    assert list(changes(before, now)) == [
        'DATABASES["other"]["NAME"]',
        'LITEFS["ALERTS"]["HEARTBEAT_URL"]',
        'LITEFS["ALERTS"]["MAIL_ADMINS"] (False, now True)',
        'LITEFS["DRAIN_TIME"] (0.0, now 5.0)',
        'LITEFS["NODES"]["web2"]',
        'LITEFS["SECRET"]',
    ]
    assert not any(secret in str(before) for secret in ("x" * 32, "password"))


def test_a_changed_priority() -> None:
    nodes = LITEFS["NODES"] | {"web2": {"ADDRESS": "10.0.0.2", "PRIORITY": 2}}
    assert list(changes(text({}), text({}, NODES=nodes))) == ['LITEFS["NODES"]["web2"]']
