"""The user's files mean the same, however an editor has saved them."""

import json
import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing.environment_file import readable_variables
from litefs_django.deploy.packing.machine_list import without_machines
from litefs_django.deploy.packing.pip_format import split_lines
from litefs_django.deploy.packing.requirements import find_requirements

FILES = {
    "requirements.txt": "# café\na==\\\n1\n# why\nb  # why\n",
    "pyproject.toml": '# café\n[project]\ndependencies = ["a==1", "b"]\n',
    "setup.cfg": "# café\n[options]\ninstall_requires =\n  a==1\n  b\n",
    "setup.py": '# café\nsetup(install_requires=["a==1", "b"])\n',
}
# In a process of its own, because importing pip changes the class of loggers.
SPLIT_WITH_PIP = """
import json, sys
from pip._internal.req.req_file import preprocess
print(json.dumps([[line for _, line in preprocess(text)] for text in json.load(sys.stdin)]))
"""

each_line_end = pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])


@pytest.mark.slow
def test_lines_are_those_of_pip() -> None:
    pieces = ["a", "#", "\\", " ", "\xa0", "\n", "\r", "\f"]
    texts = ["".join(each) for each in product(pieces, repeat=5)]
    output = subprocess.check_output([sys.executable, "-c", SPLIT_WITH_PIP], input=json.dumps(texts), text=True)
    for text, expected in zip(texts, json.loads(output), strict=True):
        assert split_lines(text) == expected, repr(text)


@each_line_end
@pytest.mark.parametrize("name", FILES)
def test_dependencies(tmp_path: Path, name: str, end: str) -> None:
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-32"):
        (tmp_path / name).write_text(FILES[name], encoding, newline=end)
        assert find_requirements(tmp_path).lines == ["a==1", "b"], encoding


def test_a_comment_in_another_encoding(tmp_path: Path) -> None:
    (tmp_path / "requirements.txt").write_text("a  # café", "latin-1")
    assert find_requirements(tmp_path).lines == ["a"]
    (tmp_path / "requirements.txt").write_text("café", "latin-1")
    with pytest.raises(DeployError, match=r"requirements\.txt.* is not a valid requirement"):
        find_requirements(tmp_path)


@each_line_end
def test_environment_file(tmp_path: Path, end: str) -> None:
    (tmp_path / "env").write_text("# why\nA=1\nB='2'\n", "utf-8-sig", newline=end)
    assert readable_variables(tmp_path / "env") == {"A": "1", "B": "2"}


@each_line_end
@pytest.mark.parametrize("bom", ["", "\ufeff"])
def test_removing_a_machine(bom: str, end: str) -> None:
    lines = [bom + 'LITEFS_DEPLOY = {"MACHINES": {', '    "web1": "",  # old', '    "web2": "",', "}}"]
    text = end.join(lines)
    del lines[1]
    assert without_machines(text, ["web1"]) == end.join(lines)
