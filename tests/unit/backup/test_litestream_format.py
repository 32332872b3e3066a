"""The format of the backup's files."""

import tracemalloc
from itertools import chain, pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from litefs_django.backup.litestream_format import FormatError, StoredHeader, decode, encode, merge
from litefs_django.litefs.transaction_files import Header

PAGE_SIZES = st.sampled_from([512, 4096, 65536])


@st.composite
def files(draw: st.DrawFn, *, max_size: int = 6) -> tuple[StoredHeader, list[tuple[int, bytes]]]:
    page_size = draw(PAGE_SIZES)
    numbers = sorted(draw(st.sets(st.integers(1, 300), max_size=max_size)))
    # Both kinds of LZ4 blocks: compressed, and stored.
    contents = st.one_of(st.just(bytes(page_size)), st.randoms().map(lambda choose: choose.randbytes(page_size)))
    first = draw(st.integers(1, 1 << 60))
    header = StoredHeader(
        page_size=page_size,
        size=300,
        first=first,
        last=first + draw(st.integers(0, 1000)),
        time=draw(st.integers(0, 1 << 41)),
        before=draw(st.integers(1 << 63, (1 << 64) - 1)) if first > 1 else 0,
        after=draw(st.integers(1 << 63, (1 << 64) - 1)),
        begin=draw(st.integers(0, 1 << 41)),
        epoch=draw(st.integers(0, 1 << 31)),
        ends_second=draw(st.booleans()),
    )
    return header, [(number, draw(contents)) for number in numbers]


@given(files(), st.integers(1, 1 << 20))
def test_round_trip(file: tuple[StoredHeader, list[tuple[int, bytes]]], part: int) -> None:
    content = b"".join(encode(*file))
    header, pages = decode(content[at : at + part] for at in range(0, len(content), part))
    assert (header, list(pages)) == file


@given(files(max_size=2), st.data())
def test_damage(file: tuple[StoredHeader, list[tuple[int, bytes]]], data: st.DataObject) -> None:
    """A file that is cut off, or has another byte, is not read as if it were right."""
    content = b"".join(encode(*file))
    at = data.draw(st.integers(0, len(content) - 1))
    other = bytearray(content)
    other[at] ^= data.draw(st.integers(1, 255))
    for damaged in (content[:at], bytes(other)):
        try:
            header, pages = decode([damaged])
            found = header, list(pages)
        except FormatError:
            continue
        assert found == file  # LZ4's own headers have no effect


def test_damaged_file_is_not_kept_in_memory() -> None:
    """Zeros look like the end of the pages."""
    header = next(encode(StoredHeader(4096, 1, 1, 1, 0, 0, 0), []))
    tracemalloc.start()
    try:
        with pytest.raises(FormatError):
            list(decode(chain([header], (bytes(1 << 20) for _ in range(50))))[1])
        assert tracemalloc.get_traced_memory()[1] < 10 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("content", [b"", b"<html>Not found</html>", b"LTX1" + bytes(200)])
def test_foreign_file(content: bytes) -> None:
    with pytest.raises(FormatError):
        decode([content])


@given(st.lists(st.tuples(st.integers(1, 9), st.sets(st.integers(1, 9))), min_size=1, max_size=6))
def test_merge(transactions: list[tuple[int, set[int]]]) -> None:
    """The merged pages have the effect of all transactions, also if the database shrinks and grows again."""
    database: dict[int, bytes] = {}
    merged = []
    sizes = [0, *(size for size, _ in transactions)]
    for txid, ((before, size), (_, changed)) in enumerate(zip(pairwise(sizes), transactions, strict=True), 1):
        # SQLite writes each new page.
        numbers = sorted(number for number in changed | set(range(before + 1, size + 1)) if number <= size)
        pages = [(number, bytes([txid])) for number in numbers]
        database = {number: page for number, page in (database | dict(pages)).items() if number <= size}
        merged.append((Header(512, size, txid, txid, 0, 0, 0), pages))
    assert dict(merge(merged)) == database
