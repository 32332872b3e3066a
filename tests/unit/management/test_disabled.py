"""Commands that need LiteFS, with LITEFS["ENABLED"] False."""

import re

import pytest
from django.conf import settings
from django.core.management import CommandError, call_command

from litefs_django.conf.required import disabled_hint, disabled_message
from tests.unit.configuring import OURS, Configure


@pytest.mark.parametrize(
    "command", [("litefs_status",), ("litefs_config",), ("litefs_promote",), ("litefs_export", "default", "x")]
)
def test_the_error_names_the_plain_files(command: tuple[str, ...], configure: Configure) -> None:
    configure({"ENABLED": False}, default={**OURS, "NAME": "/srv/mysite/db.sqlite3"})
    with pytest.raises(CommandError, match=re.escape("(default: /srv/mysite/db.sqlite3)")) as error:
        call_command(*command)
    assert str(error.value) == f"{disabled_message()} {disabled_hint()}"


def test_a_project_without_litefs_gets_the_next_step(configure: Configure, monkeypatch: pytest.MonkeyPatch) -> None:
    configure({}, default={"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"})
    monkeypatch.delattr(settings, "LITEFS")
    with pytest.raises(CommandError, match=r'no LITEFS\. To try the site .* run "manage.py litefs_local"'):
        call_command("litefs_status")
