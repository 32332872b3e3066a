"""`tox run -e example` as a visitor uses it: the buttons of its page, over HTTP."""

import json
import os
import re
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest

from scenario import Browser
from tests.support.machine import ROOT, wait_until

SECONDS = 120


class Page:
    """The program, and the requests of its page."""

    def __init__(self, program: subprocess.Popen[str]) -> None:
        self.program = program
        self.url = self.read_until(r"http://\S+")[0]
        self.password = self.read_until(r"password (\w+)")[1]

    def read_until(self, pattern: str) -> re.Match[str]:
        assert self.program.stdout is not None
        for line in self.program.stdout:
            if found := re.search(pattern, line):
                return found
        pytest.fail(f"The program has ended without printing {pattern}")

    def state(self) -> dict[str, Any]:
        with urllib.request.urlopen(f"{self.url}state", timeout=30) as response:
            state: dict[str, Any] = json.load(response)
        assert all(node["report"]["expected"] == state["acknowledged"] for node in state["nodes"] if node["report"])
        return state | {"nodes": {node["name"]: node for node in state["nodes"]}}

    def press(self, node: str, action: str) -> None:
        request = urllib.request.Request(
            f"{self.url}{node}/{action}", method="POST", headers={"Origin": self.url.rstrip("/")}
        )
        urllib.request.urlopen(request, timeout=SECONDS).close()

    def wait_for(self, condition: Callable[[dict[str, Any]], object]) -> object:
        return wait_until(lambda: condition(self.state()), lambda: f"condition met by {self.state()}", timeout=SECONDS)

    def primary(self) -> str:
        """Wait until each node has a role. Return the name of the primary."""
        return str(self.wait_for(only_primary))

    def expect_takeover(self, old: str) -> None:
        """Wait until another node is the primary, and acknowledges writes."""
        self.wait_for(
            lambda state: any(role(node) == "primary" for name, node in state["nodes"].items() if name != old)
        )
        before = self.state()["acknowledged"]
        self.wait_for(lambda state: state["acknowledged"] > before + 3)


def role(node: dict[str, Any]) -> str:
    return "" if node["fault"] or not node["report"] else str(node["report"]["role"])


def only_primary(state: dict[str, Any]) -> str:
    roles, names = zip(*sorted((role(node), name) for name, node in state["nodes"].items()), strict=True)
    return names[0] if roles == ("primary", "replica", "replica") else ""


def have_all_numbers(state: dict[str, Any]) -> bool:
    """Return True if all nodes answer, and have all acknowledged numbers."""
    reports = [node["report"] for node in state["nodes"].values()]
    return all(report and report["found"] == state["acknowledged"] for report in reports)


def log_in(browser: Browser, url: str, password: str) -> bool:
    """On a busy host, the password's hash can take longer than the example's short FORWARDING_TIMEOUT."""
    browser.get(f"{url}/admin/login/")
    response = browser.post(f"{url}/admin/login/?next=/admin/", username="admin", password=password)
    assert response.status in (200, 500, 503, 504), response.text
    return response.status == 200


def kill_supervisor(program: subprocess.Popen[str], node: str) -> None:
    """Kill litefs_run, and no other process of the paused node, as in a terminal."""
    (supervisor,) = (it for it in psutil.Process(program.pid).children() if it.environ()["NODE"] == node)
    (litefs,) = (it for it in supervisor.children() if it.cmdline()[1:2] == ["mount"])
    supervisor.kill()
    with suppress(psutil.NoSuchProcess):
        litefs.resume()  # the supervisor has a file on the mount, and cannot exit before that is closed


@pytest.fixture
def program(tmp_path: Path, litefs_binary: Path) -> Iterator[subprocess.Popen[str]]:
    """Start the program, and check at the end that it stops cleanly."""
    programs, temporary = tmp_path / "bin", tmp_path / "tmp"
    programs.mkdir()
    temporary.mkdir()
    (programs / "litefs").symlink_to(litefs_binary)
    environment = {**os.environ, "PATH": f"{programs}:{os.environ['PATH']}", "TMPDIR": str(temporary)}
    environment["PYTHONPATH"] = str(ROOT)
    environment.pop("TOX_ENV_NAME", None)  # the program would print a note about tox
    command = [sys.executable, "example_project/cluster.py"]
    with subprocess.Popen(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True) as program:
        try:
            yield program
        finally:
            program.terminate()
            output, _ = program.communicate(timeout=SECONDS)
            print(output)
    assert program.returncode == 0
    assert not [*temporary.iterdir()]


def test_interrupted_while_the_nodes_start(program: subprocess.Popen[str]) -> None:
    """No logs, and no failure."""
    assert program.stdout is not None
    while program.stdout.readline() != "The nodes are starting.\n":
        pass
    program.send_signal(signal.SIGINT)
    assert program.stdout.read() == "\nStopping.\n"


@pytest.mark.exhaustive
def test_buttons(program: subprocess.Popen[str]) -> None:
    page = Page(program)
    primary = page.primary()
    page.press(primary, "kill")
    page.expect_takeover(primary)
    page.press(primary, "restart")

    primary = page.primary()
    page.press(primary, "pause")
    page.expect_takeover(primary)
    page.press(primary, "resume")

    primary = page.primary()
    refused = page.state()["refused"]
    page.press(primary, "cut-off")
    page.expect_takeover(primary)
    # It responds to reads, and refuses writes.
    page.wait_for(lambda state: (state["nodes"][primary]["report"] or {}).get("role") == "replica")
    page.wait_for(lambda state: state["refused"] > refused)
    page.press(primary, "resume")

    # No acknowledged write is lost.
    page.primary()
    page.wait_for(have_all_numbers)

    # One login is valid on all nodes, also with the other host name.
    urls = [node["url"] for node in page.state()["nodes"].values()]
    for host in ("127.0.0.1", "localhost"):
        browser = Browser()
        first, *others = [url.replace("127.0.0.1", host) for url in urls]
        wait_until(partial(log_in, browser, first, page.password), "the login has succeeded")
        for url in (first, *others):
            assert "Site administration" in browser.get(f"{url}/admin/").text
            # The footer links to the other nodes. A replica that lags lets the primary respond.
            links = set(re.findall(r'href="(http://[^/]+)/"', browser.get(f"{url}/").text))
            assert len(links) == 2
            assert links < {first, *others}

    # The fixture ends the program now.
    first, second, _ = page.state()["nodes"]
    page.press(first, "pause")
    kill_supervisor(page.program, first)
    page.read_until(f"{first} was killed")
    page.press(second, "cut-off")
