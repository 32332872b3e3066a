"""The steps of `cluster.py --check`: use the site on all nodes, kill a writer, then change the primary in four ways."""

import os
import re
import secrets
import signal
import subprocess
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPResponse
from http.cookiejar import CookieJar

from demonstration.cluster_view import ClusterView
from nodes import MANAGE, Node, NodeError

WAIT_SECONDS = 60
PASSWORD = "correct horse battery"


class Mismatch(Exception):
    """A result differs from the expected one."""


def expect(name: str, found: object, expected: object) -> None:
    """Raises Mismatch unless both are equal."""
    if found != expected:
        raise Mismatch(f"{name}: expected {expected!r}, found {found!r}")


def wait_until(check: Callable[[], None]) -> None:
    """Repeat the check until it succeeds. Raises its last Mismatch after a timeout."""
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            return check()
        except Mismatch as mismatch:
            if time.monotonic() > deadline:
                raise Mismatch(f"Timed out after {WAIT_SECONDS} s: {mismatch}") from None
        time.sleep(0.05)


# A picture of one pixel.
PICTURE = bytes.fromhex(
    "89504e470d0a1a0a0000000d4948445200000001000000010806000000"
    "1f15c4890000000d49444154789c63f8cfc0f01f00050001ff56c72f0d0000000049454e44ae426082"
)


@dataclass(frozen=True, slots=True)
class Page:
    """A response. The status is 0 if there was none."""

    status: int
    body: bytes
    content_type: str = ""

    @property
    def text(self) -> str:
        return self.body.decode()

    @property
    def footer(self) -> str:
        """The first paragraph of the footer, as one line of text."""
        found = re.search(r"<footer>\s*<p>(.*?)</p>", self.text, re.DOTALL)
        return " ".join(re.sub("<[^>]*>", "", found[1]).split()) if found else ""


class _AnyStatus(urllib.request.HTTPErrorProcessor):
    """Follow redirects, and return error pages instead of raising HTTPError."""

    def http_response(self, request: urllib.request.Request, response: HTTPResponse) -> HTTPResponse:
        return response if response.status >= 400 else super().http_response(request, response)


class Browser:
    """A client that keeps cookies and sends CSRF tokens. Cookies ignore ports, so one login is valid on all nodes."""

    def __init__(self) -> None:
        self.cookies = CookieJar()
        self.opener = urllib.request.build_opener(urllib.request.HTTPCookieProcessor(self.cookies), _AnyStatus())

    def get(self, url: str) -> Page:
        return self._open(url, None)

    def post(self, url: str, **fields: str) -> Page:
        return self._open(url, urllib.parse.urlencode({**fields, **self._token()}).encode())

    def upload(self, url: str, name: str, content: bytes, **fields: str) -> Page:
        """Post a form with this file as `attachment` (RFC 7578)."""
        boundary = secrets.token_hex()
        parts = [
            f'Content-Disposition: form-data; name="{key}"\r\n\r\n{value}'.encode()
            for key, value in {**fields, **self._token()}.items()
        ]
        header = f'Content-Disposition: form-data; name="attachment"; filename="{name}"\r\n\r\n'
        parts.append(header.encode() + content)
        body = b"".join(f"--{boundary}\r\n".encode() + part + b"\r\n" for part in parts)
        return self._open(url, body + f"--{boundary}--\r\n".encode(), f"multipart/form-data; boundary={boundary}")

    def _token(self) -> dict[str, str]:
        return {"csrfmiddlewaretoken": next(c.value or "" for c in self.cookies if c.name == "csrftoken")}

    def _open(self, url: str, data: bytes | None, kind: str = "application/x-www-form-urlencoded") -> Page:
        request = urllib.request.Request(url, data, {} if data is None else {"Content-Type": kind})
        try:
            with self.opener.open(request, timeout=30) as response:
                return Page(response.status, response.read(), response.headers["Content-Type"])
        except OSError as error:
            return Page(0, str(error).encode())


def find_primary(nodes: list[Node]) -> Node:
    """Return the node whose footer shows the primary role. Raises Mismatch after a timeout."""
    found: list[Node] = []

    def check() -> None:
        found[:] = [node for node in nodes if " primary at " in Browser().get(node.url).footer]
        expect("number of primaries", len(found), 1)

    wait_until(check)
    return found[0]


class Scenario:
    """Steps that print their results. The first failure ends the scenario. `view` has not started."""

    def __init__(self, nodes: list[Node], view: ClusterView) -> None:
        self.nodes = nodes
        self.view = view
        self.primary = find_primary(nodes)
        self.browser = Browser()
        self.posted: list[str] = []

    @property
    def replicas(self) -> list[Node]:
        return [node for node in self.nodes if node is not self.primary]

    def run(self) -> bool:
        """Return True if all steps succeed."""
        try:
            self.read_and_write()
            self.upload_a_picture()
            self.read_own_writes()
            self.kill_a_writer()
            self.promote_a_replica()
            self.restart_the_primary()
            self.kill_the_primary()
            self.kill_litefs()
            with self.step("stop every node cleanly"):
                for node in [*self.replicas, self.primary]:
                    node.stop()
        except Mismatch, NodeError:
            return False
        return True

    @contextmanager
    def step(self, text: str) -> Iterator[None]:
        try:
            yield
        except (Mismatch, NodeError) as reason:
            print(f"failed  {text}\n        {reason}", flush=True)
            raise
        print(f"ok      {text}", flush=True)

    def read_and_write(self) -> None:
        with self.step("the footer of each node shows its name and role"):
            self.expect_all_agree()
        with self.step(f"sign up on {self.primary.name}"):
            self.browser.get(f"{self.primary.url}/signup/")
            names = {"username": "ada", "password1": PASSWORD, "password2": PASSWORD}
            self.expect_logged_in(self.browser.post(f"{self.primary.url}/signup/", **names))
        for replica in self.replicas:
            with self.step(f"log out and log in again on {replica.name}"):
                page = self.browser.post(f"{replica.url}/logout/")
                expect("login link", "Log in" in page.text, True)
                self.browser.get(f"{replica.url}/login/")
                page = self.browser.post(f"{replica.url}/login/", username="ada", password=PASSWORD)
                self.expect_logged_in(page)
        with self.step("post twelve messages on alternating nodes"):
            for number in range(12):
                self.post_message(f"Message {number + 1} of twelve", self.nodes[number % 3])
        for node in self.nodes:
            with self.step(f"{node.name} shows the messages and the login"):
                self.expect_messages(node)
                self.expect_logged_in(self.browser.get(node.url))

    def upload_a_picture(self) -> None:
        with self.step(f"post a message with a picture on {self.replicas[0].name}"):
            text = "Message with a picture"
            page = self.browser.upload(f"{self.replicas[0].url}/new/", "pixel.png", PICTURE, text=text)
            expect("status", page.status, 200)
            self.posted.append(text)
            found = re.search(r'<img src="([^"]*)"', page.text)
            if found is None:
                raise Mismatch("the next page has no picture")
        for node in self.nodes:
            with self.step(f"{node.name} serves the same picture"):
                self.expect_messages(node)
                page = self.browser.get(f"{node.url}{found[1]}")
                expect("status", page.status, 200)
                expect("content type", page.content_type, "image/png")
                expect("content", page.body, PICTURE)

    def read_own_writes(self) -> None:
        with self.step("post on one node and read it on another immediately, 200 times"):
            for number in range(200):
                text = f"Message {number + 1} of two hundred"
                self.post_message(text, self.nodes[number % 3])
                page = self.browser.get(self.nodes[(number + 1) % 3].url)
                expect(f"{text!r} on the other node", text in page.text, True)

    def kill_a_writer(self) -> None:
        text = "Message of a process that was killed"
        command = [*MANAGE, "shell", "-c", f"import dying_writer; dying_writer.post_and_die({text!r})"]
        with self.step(f"kill a process on {self.primary.name} in its commit: its message is on all nodes or on none"):
            killed = subprocess.run(command, env=self.primary.environment, capture_output=True, text=True)
            expect(f"exit code of the process {killed.stderr}".strip(), killed.returncode, -signal.SIGKILL)
            wait_until(self.expect_footers)
            if text in self.messages(self.replicas[0]):
                self.posted.append(text)
            self.expect_all_agree()
        self.write_on_all_nodes("after the death of the writer")

    def promote_a_replica(self) -> None:
        other, new = self.replicas
        with self.step(f"litefs_promote on {other.name} makes {new.name} the primary"):
            other.manage("litefs_promote", new.name)
            wait_until(lambda: expect("primary", find_primary(self.nodes).name, new.name))
            self.expect_all_agree()
        self.write_on_all_nodes("after the switchover")

    def restart_the_primary(self) -> None:
        old = self.primary
        survivors = self.replicas
        with self.step(f"stop {old.name}, the primary: another node becomes the primary"):
            old.stop()
            self.primary = find_primary(survivors)
            for node in survivors:
                self.expect_messages(node)
        self.post_on(survivors, f"while {old.name} is down")
        self.restart(old)

    def kill_the_primary(self) -> None:
        old = self.primary
        survivors = self.replicas
        with closing(self.view):
            with self.step("write numbers through all nodes, as the demonstration's page does"):
                self.view.start()
                wait_until(lambda: self.expect_numbers(self.nodes))
            began = time.monotonic()
            with self.step(f"kill all processes of {old.name}, the primary: another node becomes the primary"):
                self.view.act(old.name, "kill")
                self.primary = find_primary(survivors)
            print(f"        {self.primary.name} became the primary within {time.monotonic() - began:.1f} s")
            self.check_the_failover(survivors)
        self.post_on(survivors, f"while {old.name} is down")
        self.restart(old)

    def check_the_failover(self, survivors: list[Node]) -> None:
        with self.step("each write through the other nodes is saved once, unless it was running at the kill"):
            wait_until(lambda: expect("complete report", self.view.as_json()["last_fault"]["is_complete"], True))
            report = self.view.as_json()["last_fault"]
            expect("other failed writes", report["failed"] - report["interrupted"], 0)
            expect("some writes have waited for the new primary", report["waited"] > 0, True)
            wait_until(lambda: self.expect_numbers(survivors))
        waits = f"{report['waited']} of them waited, for up to {report['longest_wait']:.1f} s"
        print(f"        {report['saved']} writes were saved; {waits}")
        if report["interrupted"]:
            print(f"        {report['interrupted']} got a 504, which says that a write may or may not be saved")

    def post_on(self, nodes: list[Node], when: str) -> None:
        for node in nodes:
            with self.step(f"{when}, post a message on {node.name}"):
                self.post_message(f"Message {when}, from {node.name}", node)

    def restart(self, node: Node) -> None:
        with self.step(f"restart {node.name}: every node shows every message"):
            node.start()
            node.wait_until_it_answers()
            self.expect_all_agree()
        self.write_on_all_nodes(f"after the restart of {node.name}")

    def kill_litefs(self) -> None:
        node = self.primary
        before = node.pids()

        def expect_restart() -> None:
            now = node.pids()
            expect("process id of the application", now.get("application"), before["application"])
            expect("LiteFS has a new process id", now.get("litefs", before["litefs"]) != before["litefs"], True)

        with self.step(f"kill LiteFS on {self.primary.name}, the primary: it restarts, the application keeps running"):
            os.kill(before["litefs"], signal.SIGKILL)
            wait_until(expect_restart)
        with self.step("one node is the primary, and every node shows every message"):
            self.expect_all_agree()
        self.write_on_all_nodes("after the restart of LiteFS")

    def write_on_all_nodes(self, when: str) -> None:
        for node in self.nodes:
            with self.step(f"{when}, post a message on {node.name} and read it on every node"):
                self.post_message(f"Message {when}, from {node.name}", node)
                self.expect_all_agree()

    def post_message(self, text: str, node: Node) -> None:
        page = self.browser.post(f"{node.url}/new/", text=text)
        expect("status", page.status, 200)
        expect("message on the next page", text in page.text, True)
        self.posted.append(text)

    def messages(self, node: Node) -> list[str]:
        """Return the messages on all pages of this node, newest first; [] for an error page."""
        found: list[str] = []
        number = 1
        while True:
            page = self.browser.get(f"{node.url}/?page={number}")
            found += re.findall(r'<div class="text"><p>(.*?)</p></div>', page.text)
            if 'rel="next"' not in page.text:
                return found
            number += 1

    def expect_messages(self, node: Node) -> None:
        """Check that the node shows exactly the posted messages."""
        expect(f"messages on {node.name}", self.messages(node), self.posted[::-1])

    def expect_footers(self) -> None:
        """Check that each footer shows the role of its node, and all the same position.

        The primary may have changed by itself, as it may on a busy machine.
        """
        self.primary = find_primary(self.nodes)
        positions = set()
        for node in self.nodes:
            role = "primary" if node is self.primary else f"replica of {self.primary.name}"
            footer = self.browser.get(node.url).footer
            expected = rf"Answered by {node.name} {role} at position (\d+), lag \d+\.\d{{3}} s"
            found = re.fullmatch(expected, footer)
            if found is None:
                raise Mismatch(f"{node.name} is {role}, but its footer is {footer!r}")
            positions.add(found[1])
        expect("number of different positions", len(positions), 1)

    def expect_all_agree(self) -> None:
        """Wait until all nodes are in sync, then check their messages."""
        wait_until(self.expect_footers)
        for node in self.nodes:
            self.expect_messages(node)

    def expect_numbers(self, nodes: list[Node]) -> None:
        """Check that the demonstration's page shows each acknowledged number on these nodes, and none twice."""
        state = self.view.as_json()
        expect("some numbers are acknowledged", state["acknowledged"] > 0, True)
        shown = {node["name"]: node for node in state["nodes"]}
        for node in nodes:
            report = shown[node.name]["report"] or {}
            expect(f"fault of {node.name}", shown[node.name]["fault"], "")
            expect(f"numbers on {node.name}", report.get("found"), state["acknowledged"])
            expect(f"numbers that {node.name} has twice", report.get("twice"), 0)

    def expect_logged_in(self, page: Page) -> None:
        expect("status", page.status, 200)
        expect("logout button", "Log out" in page.text, True)
