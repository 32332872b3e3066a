"""The programs that an upgrade runs in a release, with a real project. model/test_upgrade.py has their order."""

import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from litefs_django.deploy.machines.deployed_secrets import read_keys
from litefs_django.deploy.machines.facts import Facts
from tests.support.variants import exhaustive
from tests.unit.deploy.checkout import FIRST, Checkout

REHEARSE = """
import json, pathlib, shutil
from django.core.management import call_command
from litefs_django.deploy import layout
from litefs_django.deploy.this_site import here
from litefs_django.deploy.on_machine import isolated_site, rehearsal, tasks
machine = pathlib.Path(settings.DATABASES["default"]["NAME"]).parent
here.EXPORTED, rehearsal._DIRECTORY = machine, machine.with_name("rehearsal")
isolated_site.IsolatedSite.find_flaws = lambda *arguments: {{"page": "was requested"}}
call_command("migrate", {app}verbosity=0)
print(json.dumps([tasks.database_files(), rehearsal.rehearse_exported("", "site.test", "/")]))
"""


@pytest.mark.slow
@pytest.mark.parametrize(("app", "is_pending"), [("", False), exhaustive("'admin', ", True)])
def test_the_rehearsal_on_exported_databases(checkout: Checkout, app: str, is_pending: bool) -> None:
    checkout.deploy(*FIRST)
    files, found = json.loads(checkout.printed_on_machine(REHEARSE.format(app=app)))
    assert (files, found["flaws"]) == (["db.sqlite3"], {"page": "was requested"})
    assert ("sessions.0001_initial" in found["names"]) == is_pending
    assert "admin.0001_initial" not in found["names"]
    assert (checkout.machine / "db.sqlite3").exists()  # for the task keep_exported


@pytest.mark.parametrize("fallbacks", [[], ["old"]])
def test_the_keys_of_a_release(tmp_path: Path, fallbacks: list[str]) -> None:
    key = "it's = #\\\n"
    (tmp_path / "site_settings.py").write_text(f"print('Hi')\nSECRET_KEY = {key!r}\nSECRET_KEY_FALLBACKS = {fallbacks}")

    def ask(*words: str) -> str:
        command = [sys.executable, *words[words.index("python") + 1 :]]
        variables = os.environ | {"DJANGO_SETTINGS_MODULE": "site_settings"}
        return subprocess.check_output(command, cwd=tmp_path, env=variables, text=True)

    assert read_keys(ask, "a") == [key, *fallbacks]


def test_a_stopped_litefs_run_is_not_too_old() -> None:
    facts = Facts.parse("formats=a: b:99\ncurrent=b\nstarted=a\nservice=active")
    assert facts.is_too_old
    assert not replace(facts, service="inactive").is_too_old
    assert replace(facts, service="inactive", current="a").is_too_old
