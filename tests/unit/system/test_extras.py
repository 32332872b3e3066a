import sys
from pathlib import Path

import pytest

from litefs_django.system.extras import install_command
from tests.unit.deploy.disk import write


@pytest.mark.parametrize(
    ("file", "tool"),
    [
        ("shop/uv.lock", "uv add"),
        ("shop/src/poetry.lock", "poetry add"),
        ("shop/Pipfile.lock", "pipenv install"),
        ("uv.lock", "uv pip install"),
    ],
)
def test_a_hint_names_the_tool_of_the_project(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file: str, tool: str
) -> None:
    monkeypatch.chdir(write(tmp_path, {file: "", "shop/.git/HEAD": "", "shop/src/manage.py": ""}) / "shop/src")
    monkeypatch.setitem(sys.modules, "pip", None)
    assert install_command(["apprise"]) == f'{tool} "apprise>=2.4"'
