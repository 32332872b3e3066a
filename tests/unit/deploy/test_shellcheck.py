"""ShellCheck on the shell scripts. Silence a finding only on its line, and give the reason."""

import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.common.site import Site
from litefs_django.deploy.machines.machine import SCRIPT
from litefs_django.deploy.packing.release import ReleaseBuilder
from litefs_django.deploy.packing.resolving import Resolution
from tests.support.machine import ROOT
from tests.support.requirements import require_program
from tests.unit.deploy.disk import write
from tests.unit.deploy.packages import PYTHON

DEPLOY = DeploySettings(domains=["site.test"], machines={"web1": "root@web1"})
# Together with the defaults, these take each branch of the templates.
ALL_OPTIONS = {
    "deploy": replace(DEPLOY, site="shop", directories=["my logs"], build=["python manage.py collectstatic --noinput"]),
    "extras": ["backup"],
    "import_paths": ["src"],
    "shared": {"MEDIA_ROOT": "my media"},
}


def assert_no_findings(*scripts: Path) -> None:
    require_program("shellcheck")
    ended = subprocess.run(["shellcheck", "--norc", *scripts], capture_output=True, text=True)
    assert ended.returncode == 0, ended.stdout + ended.stderr


@pytest.mark.slow
def test_the_script_of_root(tmp_path: Path) -> None:
    assert_no_findings(write(tmp_path, {"machine.sh": SCRIPT}) / "machine.sh")


@pytest.mark.slow
def test_the_script_of_the_readme() -> None:
    assert_no_findings(ROOT / "tests/run.sh")


@pytest.mark.parametrize("options", [{}, ALL_OPTIONS], ids=["defaults", "all options"])
def test_the_scripts_of_a_release(tmp_path: Path, options: dict[str, Any]) -> None:
    project = write(tmp_path / "site", {"manage.py": ""})
    site = Site(
        project=project,
        deploy=DEPLOY,
        environment={},
        import_paths=[],
        node_settings={},
        run_path="/run/litefs-site",
        stop_timeout=10,
        extras=[],
        application="shop.wsgi.application",
        is_asgi=False,
        static_prefix="",
        stores_uploads=False,
        media_root="",
        not_uploads=[],
    )
    rendered = ReleaseBuilder(replace(site, **options), Resolution(project, [], PYTHON), {}).rendered
    scripts = {name: text for name, text in rendered.items() if text.startswith("#!/bin/sh")}
    assert scripts.keys() == {"add-hosts", "build", "install", "run", "start"}
    release = write(tmp_path / "release", scripts)
    assert_no_findings(*release.iterdir())
