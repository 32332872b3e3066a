"""A program that stores or shows uploaded files and queued tasks, with any release that has them.

Arguments: `store NAME`, or `show`, which prints JSON. With `run`, it runs the tasks that are due first.
"""

from __future__ import annotations

import json
import sys
from random import Random

import django
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage


def content(name: str) -> bytes:
    return Random(name).randbytes(1_500_000)  # two chunks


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
