"""A client for the views of project/repeat_views.py."""

import subprocess
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlencode

from tests.support.endpoint import Reply
from tests.support.node import Node
from tests.support.service import Service

VIEWS = {"PAGES": "all", "ROOT_URLCONF": "tests.support.project.repeat_views"}

_CALL = """
import django, sys
django.setup()
from tests.support.project import repeat_views
try:
    print(repeat_views.call(*sys.argv[1:]))
except Exception as error:
    print(type(error).__name__)
"""


class Requests:
    """Sends requests whose step "wait" holds them on the first node that runs it, until `gate` exists."""

    def __init__(self, threads: ThreadPoolExecutor, gate: Path, service: Service) -> None:
        self.threads = threads
        self.gate = gate
        self.service = service

    def send(self, node: Node, name: str, steps: str, target: str = "POST /steps/") -> Future[Reply]:
        method, path = target.split()
        query = urlencode({"name": name, "steps": steps, "gate": self.gate, "service": self.service.url})
        return self.threads.submit(node.fetch, method, f"{path}?{query}")

    def call(self, node: Node, name: str, steps: str) -> Future[str]:
        """Call a function with @runs_on_primary in a new process. The result is a node's name, or that of an error."""

        def run() -> str:
            command = [sys.executable, "-c", _CALL, name, steps, str(self.gate), self.service.url]
            with node.popen(command, stdout=subprocess.PIPE) as process:
                try:
                    return str(process.communicate(timeout=100)[0]).splitlines()[-1]
                finally:
                    process.kill()

        return self.threads.submit(run)

    def charges(self, name: str) -> int:
        return self.service.calls.count(name)
