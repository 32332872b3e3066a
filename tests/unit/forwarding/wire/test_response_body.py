from http.client import HTTPException

import pytest

from litefs_django.forwarding.wire.http_response import MAX_LINE_LENGTH, _BodyDecoder

CHUNKS = b"2;name=value\r\n\r\n\r\nA \r\n0123456789\r\n0\r\nTrailer: 1\r\n\r\n"


@pytest.mark.parametrize("size", [1, 2, 3, 7, len(CHUNKS)])
def test_chunks_in_reads_of_any_size(size: int) -> None:
    decoder = _BodyDecoder(is_chunked=True, length=None)
    body = b""
    for start in range(0, len(CHUNKS), size):
        assert not decoder.is_complete
        body += decoder.feed(CHUNKS[start : start + size])
    assert (body, decoder.is_complete) == (b"\r\n0123456789", True)


@pytest.mark.parametrize(
    "data", [b"", b"\r\n", b"-1\r\n", b"0x1\r\n", b"1\r\nab\r\n", pytest.param(b"1" * (MAX_LINE_LENGTH + 1), id="long")]
)
def test_broken_chunks(data: bytes) -> None:
    with pytest.raises(HTTPException):
        _BodyDecoder(is_chunked=True, length=None).feed(data)
