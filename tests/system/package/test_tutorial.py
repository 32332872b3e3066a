"""The first tutorial, with every command and all output of the page."""

from __future__ import annotations

import socket
from functools import partial
from pathlib import Path

from tests.support.machine import free_ports, wait_until
from tests.system.package.tutorial import Terminal, read_blocks, write_file


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) != 0


def test_one_machine(tmp_path: Path, litefs_binary: Path) -> None:
    servers, relays, *_ = [port // 10 for port in free_ports(30) if port % 10 == 0]
    blocks = [*read_blocks("one_machine.rst", {"127.0.0.1:800": f"127.0.0.1:{servers}", "2021": str(relays)})]
    assert "pip install" in blocks[0].text
    with Terminal(tmp_path / "home", litefs_binary) as terminal:
        project = terminal.home / "mysite"
        project.mkdir()
        terminal.run("unset PYTHONPATH")
        for block in blocks:
            if block.kind == "python":
                write_file(project, block)
            elif block.kind == "shell":
                terminal.run(block.text)
                if "kill -9" in block.text:
                    # The page is slower: gunicorn needs a moment to stop.
                    wait_until(partial(is_free, servers * 10 + 1), "web1 has stopped", context=lambda: terminal.output)
            else:
                terminal.assert_shows(block.text)
