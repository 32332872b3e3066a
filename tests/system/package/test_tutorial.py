"""The first tutorial, with every command and all output of the page, and the README's part of them."""

import re
from pathlib import Path

from tests.support.machine import ROOT
from tests.support.markdown import code_blocks
from tests.system.package.tutorial import Terminal


def test_one_machine(tmp_path: Path, litefs_binary: Path) -> None:
    readme = (ROOT / "README.md").read_text()
    commands = set(re.findall(r"^python manage.py litefs_local.*", readme, re.MULTILINE))
    with Terminal(tmp_path / "home", litefs_binary) as terminal:
        (terminal.home / "mysite").mkdir()
        terminal.run("unset PYTHONPATH; export TMPDIR=$HOME")
        for block in code_blocks((ROOT / "docs/tutorial/one_machine.md").read_text()):
            if block.text == "python manage.py litefs_local\n":  # the page has a second terminal
                terminal.type(f"{block.text.strip()} &\n")
                terminal.wait_for("Their log follows.")
            elif block.language == "shell":
                terminal.run(block.text)
            elif block.language != "sh":  # those commands need sudo, or ask questions
                terminal.assert_shows(block.text)
            if block.language == "shell":
                commands -= set(block.text.splitlines())
        terminal.run("kill -INT %1; wait %1")
    assert not commands, "The README shows commands that the tutorial does not run."
