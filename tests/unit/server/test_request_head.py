"""Reading a request's head. With real servers: test_workers.py."""

from unittest.mock import Mock

import pytest

from litefs_django.server.request_head import Head, peek


def peek_at(data: bytes) -> Head | None:
    return peek(Mock(recv=Mock(return_value=data)))


@pytest.mark.parametrize("rest", [b"", b"?", b"?a=/b?c#d", b"#a?b"])
def test_the_path_ends_before_the_query(rest: bytes) -> None:
    head = peek_at(b"GET /a%20b" + rest + b" HTTP/1.1\r\n\r\n")
    assert head is not None
    assert head.path == "/a b"


@pytest.mark.parametrize("end", [b"", b" HTTP/2.0\r\n\r\n"], ids=["cut off", "other version"])
def test_a_long_path_does_not_block_the_worker(end: bytes) -> None:
    """The path is far longer than MAX_PEEK, so that a quadratic search would take hours. A socket cannot show that."""
    assert peek_at(b"GET /" + b"a" * 2_000_000 + end) is None
