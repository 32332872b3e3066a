"""`litefs_check --site`, litefs_local and the deploy report the same."""

import json
import re
import subprocess
import sys

import pytest
from django.core import checks

from litefs_django.deploy.review import description, release_review  # noqa: F401  # registers the checks
from tests.support.machine import ROOT
from tests.support.markdown import section
from tests.unit.deploy.checkout import Checkout
from tests.unit.deploy.review.test_hints import GENERATED

MAX_IDS = 25  # each warning is printed each time
AS_LITEFS_LOCAL = """
from pathlib import Path
from litefs_django.deploy.local.launcher import summarize
from litefs_django.deploy.review.checkout import review_checkout
print(summarize(review_checkout(Path.cwd())))
"""


def test_the_ids_are_few_and_documented() -> None:
    sources = "".join(path.read_text() for path in (ROOT / "litefs_django/deploy").rglob("*.py"))
    ids = sorted(set(re.findall(r'"(?:litefs_django\.)?([EW]1\d\d)"', sources)))
    page = section((ROOT / "docs/reference/checks.md").read_text(), "Checks of a deploy")
    assert re.findall(r"^- `litefs_django\.(\w+)`", page, re.MULTILINE) == ids
    assert len(ids) <= MAX_IDS


def test_other_commands_skip_these_checks() -> None:
    tags = ["litefs_site", "litefs_release"]
    assert all(checks.tag_exists(tag, include_deployment_checks=True) for tag in tags)
    assert checks.run_checks(tags=tags, include_deployment_checks=True) == []


@pytest.mark.slow
def test_the_same_ids_and_the_same_advice(checkout: Checkout) -> None:
    settings = """
        HAYSTACK_CONNECTIONS = {"default": {"PATH": "index"}}
        CRONJOBS = [("@daily", "shop.jobs.clean")]
        SESSION_ENGINE = "django.contrib.sessions.backends.cache"
        SILENCED_SYSTEM_CHECKS = ["litefs_django.W114"]
    """
    checkout.add({"shop/settings.py": settings, "litefs_settings.py": GENERATED, "../machine/facts": "cores=2"})
    command = [sys.executable, "manage.py", "litefs_check", "--site", "--format=json", "--settings=shop.settings"]
    ended = subprocess.run(command, cwd=checkout.path, capture_output=True, text=True)
    assert ended.returncode == 1, ended.stderr
    findings = [finding for finding in json.loads(ended.stdout)["findings"] if finding["level"] != "ok"]
    codes = [finding["id"].removeprefix("litefs_django.") for finding in findings]
    assert codes == ["E112", "W004", "W005", "W108", "W131"]

    deploy = checkout.deploy("--dry-run")
    local = checkout.manage("shell", "--verbosity=0", f"--command={AS_LITEFS_LOCAL}")
    for printed in (deploy.stdout + deploy.refusal, local.stdout):
        assert sorted(re.findall(r"\(litefs_django\.(\w+)\)", printed)) == codes
        for finding in findings:
            assert f"{finding['message']}\nHINT: {finding['hint']}" in printed.replace("\t", "")


@pytest.mark.exhaustive
def test_before_the_first_deploy(checkout: Checkout) -> None:
    checkout.add({"shop/settings.py": 'SESSION_ENGINE = "django.contrib.sessions.backends.cache"'})
    printed = checkout.manage("litefs_check", "--site").stdout
    assert re.findall(r"\(litefs_django\.(\w+)\)", printed) == ["W004", "W005", "W114"]
    assert not (checkout.path / "litefs_settings.py").exists()
    assert not (checkout.machine / "calls").exists()


@pytest.mark.exhaustive
def test_a_release_that_does_not_load(checkout: Checkout) -> None:
    checkout.add({"shop/settings.py": '(BASE_DIR.parent / "beside.txt").read_text()', "../beside.txt": ""})
    printed = checkout.manage("shell", "--verbosity=0", f"--command={AS_LITEFS_LOCAL}").stdout
    assert "Error: The site cannot be loaded with the machines' settings" in printed
    assert "more variables" not in printed
