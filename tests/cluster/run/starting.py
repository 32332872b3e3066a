"""Short runs of litefs_run."""

from typing import Any

from tests.support.node import Node


def run_once(node: Node, *arguments: str, code: int = 0, **options: Any) -> str:
    """Run litefs_run until it exits with `code`, and return its output."""
    node.start(*arguments, **options)
    assert node.wait() == code, node.output()
    node.assert_nothing_left()
    return node.output()


def refusal(node: Node, *arguments: str, **options: Any) -> str:
    """Return the output of a litefs_run that refuses to start."""
    try:
        output = run_once(node, *arguments, code=1, **options)
    finally:
        node.clean_up()
    assert "Traceback" not in output
    return output
