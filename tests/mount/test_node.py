"""The public functions on real nodes."""

import json

from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections, create_tables, run_python
from tests.support.fixtures import StartPython
from tests.support.node import Node

SAY = """
import json, time
from litefs_django import is_primary, position, primary, wait_for
here = primary()
now = position()
later = f"{(now.txid if now else 0) + 1000:016x}/0123456789abcdef"
began = time.monotonic()
print(json.dumps({
    "is_primary": is_primary(),
    "primary": here and here.name,
    "position": str(now),
    "reached": [wait_for(None, 0), wait_for(now, 0), wait_for(str(now), 0), wait_for(later, 0.2)],
    "waited": time.monotonic() - began >= 0.2,
}))
"""


def test_each_node(pair: Cluster, django_connection: DjangoConnections) -> None:
    create_tables(django_connection(pair.primary))
    pair.wait_equal()
    position = str(pair.primary.position())
    for node in pair.nodes:
        assert json.loads(run_python(node, SAY)) == {
            "is_primary": node is pair.primary,
            "primary": pair.primary.name,
            "position": position,
            "reached": [True, True, True, False],
            "waited": True,
        }


def test_without_litefs(node: Node) -> None:
    node.kill()
    code = "from litefs_django import *; import json; print(json.dumps([is_primary(), primary(), position()]))"
    assert json.loads(run_python(node, code)) == [False, None, None]


def test_status_while_litefs_hangs(node: Node, start_python: StartPython) -> None:
    """Health checks continue meanwhile. All of them together leave one blocked thread."""
    with node.paused("litefs"):
        code = "import threading, litefs_django as it\nerrors = {it.status().error for _ in range(3)}"
        process = start_python(node, f"{code}\nprint(threading.active_count(), *errors, flush=True)")
        assert process.stdout is not None
        answer = process.stdout.readline()
    assert answer == "2 LiteFS did not respond within 1 s.\n"
