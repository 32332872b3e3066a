"""An app that prints the signals it receives."""

import json
import os
from typing import Any

from django.db import connection
from django.dispatch import Signal

from litefs_django import signals
from litefs_django.health.status.results import NodeStatus

NAMES = {each: name for name, each in vars(signals).items() if isinstance(each, Signal)}


def fail(**kwargs: Any) -> None:
    raise ValueError("This receiver always fails.")


def write(**kwargs: Any) -> None:
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE IF NOT EXISTS written_by_receivers (node TEXT)")
        cursor.execute("INSERT INTO written_by_receivers VALUES ('')")
    os.write(1, b"a receiver has written\n")


def output(signal: Signal, sender: None, node: NodeStatus, **arguments: Any) -> None:
    if "problems" in arguments:
        arguments["problems"] = [problem.message for problem in arguments["problems"]]
    os.write(1, f"signal {json.dumps({'name': NAMES[signal], 'pid': os.getpid(), **arguments})}\n".encode())


signals.became_primary.connect(write)
for each in NAMES:
    each.connect(fail)
    each.connect(output)
