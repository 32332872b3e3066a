"""Reading LiteFS's transaction files. With real ones: tests/mount/test_damage_check.py and test_export.py."""

import errno
from pathlib import Path

import lz4.frame
import pytest

from litefs_django.litefs.transaction_files import HEADER, MAGIC, Header, last_positions, read_header, read_pages

PAGES = [(1, b"a" * 512), (3, bytes(range(256)) * 2)]


def write(path: Path, *, is_compressed: bool) -> bytes:
    body = b"".join(number.to_bytes(4) + page for number, page in PAGES) + bytes(4)
    header = HEADER.pack(MAGIC, is_compressed, 512, 3, 7, 8, 1000, 0xB, 32, 1072, b"saltsalt", 0)
    content = header + (lz4.frame.compress(body) if is_compressed else body) + (0xA).to_bytes(8) + bytes(8)
    path.write_bytes(content)
    return bytes(content)


@pytest.mark.parametrize("is_compressed", [False, True])
def test_read(tmp_path: Path, is_compressed: bool) -> None:
    write(path := tmp_path / "file", is_compressed=is_compressed)
    header = read_header(path)
    assert header == Header(page_size=512, size=3, first=7, last=8, time=1000, before=0xB, after=0xA)
    assert (header.wal_end, header.wal_salts) == (1104, b"saltsalt")
    assert list(read_pages(path)) == PAGES


@pytest.mark.parametrize("is_compressed", [False, True])
def test_incomplete_file(tmp_path: Path, is_compressed: bool) -> None:
    content = write(path := tmp_path / "file", is_compressed=is_compressed)
    for size in (0, 50, HEADER.size, HEADER.size + 10, len(content) - 100):
        path.write_bytes(content[:size])
        with pytest.raises(OSError, match="damaged transaction file") as raised:
            list(read_pages(path))
        assert raised.value.errno == errno.EIO


@pytest.mark.parametrize("offset", [0, 11, HEADER.size], ids=["magic", "page size", "LZ4 frame"])
def test_damaged_file(tmp_path: Path, offset: int) -> None:
    content = bytearray(write(path := tmp_path / "file", is_compressed=True))
    content[offset] ^= 1
    path.write_bytes(content)
    with pytest.raises(OSError, match="damaged transaction file"):
        _ = read_header(path), list(read_pages(path))


def test_a_failed_listing_is_not_an_empty_node(tmp_path: Path) -> None:
    assert last_positions(tmp_path) == {}
    (tmp_path / "dbs").symlink_to("dbs")
    with pytest.raises(OSError, match="symbolic links"):
        last_positions(tmp_path)
