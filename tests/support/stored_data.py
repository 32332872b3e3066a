"""A program that stores or shows uploaded files and queued tasks, with any release that has them.

Arguments: `store NAME`, or `show`, which prints JSON. With `run`, it runs the tasks that are due first.
"""

import json
import subprocess
import sys
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any

import django
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage

if TYPE_CHECKING:  # an earlier release may lack what the harness imports
    from tests.support.node import Node

WITH_UPLOADS = {
    "INSTALLED_APPS": ["django.contrib.sessions", "litefs_django", "litefs_django.files", "tests.support.project"],
    "STORAGES": {"default": {"BACKEND": "litefs_django.files.storage.DatabaseStorage"}},
}


def stored_data(node: Node, *arguments: str, copy: Path | None = None) -> Any:
    """Run this program with the node's release, on its database or on a plain file."""
    environment = node.variables()
    if copy:
        environment = node.variables(NAME=str(copy)) | {"LITEFS_TEST_LITEFS": '{"ENABLED": false}'}
    command = [sys.executable, "-m", "tests.support.stored_data", *arguments]
    output = subprocess.check_output(command, cwd=node.directory.parent, env=environment, timeout=100)
    return json.loads(output or "null")


def data_of(*names: str) -> dict[str, object]:
    """Return what this program shows once it has stored these names."""
    tasks = sorted([*names, *(f"{name} later" for name in names)])
    return {"files": dict.fromkeys(names, True), "tasks": tasks, "results": []}


def content(name: str) -> bytes:
    """Return enough bytes for two chunks. They repeat, so that the frozen data stays small."""
    return Random(name).randbytes(101) * 15_000


def main(action: str, name: str = "") -> None:
    from litefs_django.huey import DatabaseHuey

    huey = DatabaseHuey("tests")
    echo = huey.task(name="echo")(lambda text: text)
    if action == "store":
        default_storage.save(name, ContentFile(content(name)))
        echo(name)
        huey.add_schedule(echo.s(f"{name} later", delay=3600))
        return
    results = []
    while action == "run" and (task := huey.dequeue()):
        results.append(huey.execute(task))
        huey.ack(task)
    files = {}
    for stored in default_storage.listdir("")[1]:
        with default_storage.open(stored) as file:
            files[stored] = file.read() == content(stored)
    tasks = [task.args[0] for task in (*huey.pending(), *huey.scheduled())]
    sys.stdout.write(json.dumps({"files": files, "tasks": sorted(tasks), "results": results}))


if __name__ == "__main__":
    django.setup()
    main(*sys.argv[1:])
