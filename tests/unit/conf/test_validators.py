import pytest

from litefs_django.conf import validators
from litefs_django.conf.validators import RESERVED_SUFFIXES, database_name_problem, redacted


@pytest.mark.parametrize("name", ["a", "web-1", "web_1.example", "0", "x" * 63])
def test_node_names(name: str) -> None:
    assert validators.node_name(name) == name


@pytest.mark.parametrize("name", ["", "-a", "a-", "a b", "a/b", "ä", "a\n", "x" * 64, 'a"b'])
def test_invalid_node_names(name: str) -> None:
    with pytest.raises(ValueError, match="is"):
        validators.node_name(name)


@pytest.mark.parametrize("address", ["10.0.0.1", "::1", "fd00::2", "web1", "web1.example.com", "web1.", "localhost"])
def test_hosts(address: str) -> None:
    assert validators.host(address) == address


@pytest.mark.parametrize(
    "address",
    [
        "",
        "10.0.0",
        "10.0.0.256",
        "1.2.3.4:80",
        "[::1]",
        "http://web1",
        "web1:80",
        "web 1",
        "-web",
        "web..1",
        "w/1",
        "fe80::1%eth0",
        "0.0.0.0",
        "::",
        "224.0.0.1",
        "wéb",
        "a\n",
        "x" * 64,
    ],
)
def test_invalid_hosts(address: str) -> None:
    with pytest.raises(ValueError, match="is"):
        validators.host(address)


@pytest.mark.parametrize("url", ["http://10.0.0.1:8000", "https://web1.example/", "http://[fd00::1]:8000", "http://a"])
def test_base_urls(url: str) -> None:
    assert validators.base_url(url) == url


@pytest.mark.parametrize(
    "url",
    [
        "",
        "10.0.0.1:8000",
        "ftp://a",
        "http://",
        "http://a:0",
        "http://a:99999",
        "http://a:x",
        "http://a/path",
        "http://a?q",
        "http://a/?",
        "http://a#f",
        "http://a b",
        "http://a\n",
        "http://[::1",
        "http://1.2.3",
    ],
)
def test_invalid_base_urls(url: str) -> None:
    with pytest.raises(ValueError, match=r"is|has|does|contains"):
        validators.base_url(url)


@pytest.mark.parametrize("name", ["db.sqlite3", "a b", "db-journal.sqlite3", "ü", "x" * 240])
def test_database_names(name: str) -> None:
    assert database_name_problem(name) == ""


@pytest.mark.parametrize(
    "name",
    ["", "a/b", ".lag", ".", "..", "a\0b", "a\n", "\ud800", "ü" * 121, *(f"db{end}" for end in RESERVED_SUFFIXES)],
)
def test_invalid_database_names(name: str) -> None:
    assert database_name_problem(name)


def test_redacted_urls() -> None:
    assert redacted("http://user:secret@host:1") == "http://...@host:1"
    assert redacted("http:/:sec\nret@host:1") == "...@host:1"
