"""Convert single values of LITEFS as a user writes them.

Each function returns the converted value, or raises TypeError or ValueError with a text that continues
'LITEFS["NAME"]: <value> ...'.
"""

import ipaddress
import math
import re
from collections.abc import Callable, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any, Literal
from urllib.parse import parse_qs, urlsplit

Network = ipaddress.IPv4Network | ipaddress.IPv6Network

# LiteFS's special files beside each database.
RESERVED_SUFFIXES = ("-journal", "-wal", "-shm", "-pos", "-lock")

_NODE_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?")
_HOST_NAME = re.compile(r"(?!-)[A-Za-z0-9_-]{1,63}(\.(?!-)[A-Za-z0-9_-]{1,63})*\.?")
# Control characters, and surrogates, which stand for bytes that are not UTF-8.
_UNPRINTABLE = re.compile(r"[\x00-\x1f\x7f\ud800-\udfff]")

_BETWEEN_URLS = re.compile(r"[\s,;]+(?=[\w+.-]+://)")
_BUTTON_WITHOUT_LINK = re.compile(r"[?&]actions=([^&]*;)?[^&;,]+,[^&;,]+$")  # of ntfy: "view,Label," and then a link


def text(value: object) -> str:
    if not isinstance(value, str):
        raise TypeError("is not a str")
    if not value:
        raise ValueError("is empty")
    return value


def line(value: object) -> str:
    if not text(value).isprintable():
        raise ValueError("contains a line break or a control character")
    return text(value)


def flag(value: object) -> bool:
    if not isinstance(value, bool):
        raise TypeError("is not True or False")
    return value


def synchronous_mode(value: object) -> Literal[True, False, "strict"]:
    if isinstance(value, bool):
        return value
    if value != "strict":
        raise ValueError("is not a valid choice")
    return "strict"


def count(value: object, least: int = 1) -> int:
    if not isinstance(value, int) or isinstance(value, bool):
        raise TypeError("is not an int")
    if value < least:
        raise ValueError(f"is less than {least}")
    return value


def priority(value: object) -> int:
    return count(value, least=0)


def port(value: object) -> int:
    if count(value) > 65535:
        raise ValueError("is more than 65535")
    return count(value)


def seconds(*, least: float = 0, most: float = 10 * 365 * 86400) -> Callable[[object], float]:
    """Accept a number of seconds or a timedelta within these limits.

    LiteFS counts nanoseconds in 63 bits, which limits durations to 292 years.
    """

    def read(value: object) -> float:
        if isinstance(value, timedelta):
            value = value.total_seconds()
        if not isinstance(value, (int, float)) or isinstance(value, bool):
            raise TypeError("is not a number of seconds or a timedelta")
        if not least <= value <= most:  # also rejects NaN
            raise ValueError(f"is not between {least:g} and {most:,.0f} seconds")
        return float(value)

    return read


def seconds_or_unlimited(*, least: float = 0) -> Callable[[object], float]:
    return lambda value: math.inf if value is None else seconds(least=least)(value)


def program(value: object) -> str:
    if not isinstance(value, (str, Path)):
        raise TypeError("is not a str or pathlib.Path")
    return text(str(value))


def directory(value: object) -> Path:
    if not isinstance(value, (str, Path)):
        raise TypeError("is not a str or pathlib.Path")
    path = Path(value)
    # pathlib keeps two leading slashes, which name the same directory.
    if not re.match("/[^/]", str(path)) or ".." in path.parts or _UNPRINTABLE.search(str(path)):
        raise ValueError("is not an absolute path without '..'")
    return path


def mapping(value: object) -> Mapping[Any, Any]:
    if not isinstance(value, Mapping):
        raise TypeError("is not a dict")
    return value


def named_directories(value: object) -> tuple[tuple[str, Path], ...]:
    found = []
    for name, path in mapping(value).items():
        if not isinstance(name, str) or not name or _UNPRINTABLE.search(name):
            raise ValueError(f"has {name!r}, which is not a valid name")
        try:
            found.append((name, directory(path)))
        except (TypeError, ValueError) as error:
            raise type(error)(f"has {path!r}, which {error}") from None
    return tuple(sorted(found))


def one_of[T](*allowed: T) -> Callable[[object], T]:
    def read(value: object) -> T:
        for choice in allowed:
            if choice == text(value):
                return choice
        raise ValueError("is not a valid choice")

    return read


def is_node_name(name: str) -> bool:
    return _NODE_NAME.fullmatch(name) is not None


def node_name(value: object) -> str:
    if not is_node_name(text(value)):
        raise ValueError("is not a valid node name")
    return text(value)


def host(value: object) -> str:
    if not _is_host(text(value)):
        raise ValueError("is not a host name or IP address")
    return text(value)


def bind_address(value: object) -> str:
    return text(value) if value in ("0.0.0.0", "::") else host(value)


def base_url(value: object) -> str:
    url = _http_url(value)
    if urlsplit(url).path not in ("", "/") or "?" in url or "#" in url:
        raise ValueError("has a path, query or fragment")
    return url


def url_pattern(value: object) -> str:
    url = text(value).replace("{name}", "name")
    if "{" in url or "}" in url:
        raise ValueError("has a placeholder other than {name}")
    base_url(url)
    return text(value)


def heartbeat_url(value: object) -> str:
    url = str(_http_url(value))  # the repr() of conf._SecretURL would give all URLs the same digest
    if not url.isascii():
        raise ValueError("contains a character that is not ASCII")
    if "@" in urlsplit(url).netloc:
        raise ValueError("has a user name or a password, which is not supported")
    return url


def service_urls(value: object) -> tuple[str, ...]:
    if not isinstance(value, (list, tuple)) or not all(isinstance(url, str) for url in value):
        raise TypeError("is not a list of str")
    for index, url in enumerate(value):
        if not re.match(r"[\w+.-]+://", url) or _UNPRINTABLE.search(url):
            raise ValueError(f"has no URL at index {index}")
    # "A, B".split() leaves the comma on the first entry.
    entries = [*(url.rstrip(",;") for url in value[:-1]), *value[-1:]]
    return tuple(url for entry in entries for url in split_urls(str(entry)))


def split_urls(urls: str) -> list[str]:
    """Split at the spaces, commas and semicolons before a further URL. Otherwise, one service gets another's token."""
    found = []
    start = 0
    for gap in _BETWEEN_URLS.finditer(urls):
        url = urls[start : gap.start()]
        if not _BUTTON_WITHOUT_LINK.search(url):
            found.append(url)
            start = gap.end()
    return [*found, urls[start:]]


def _http_url(value: object) -> str:
    url = text(value)
    if _UNPRINTABLE.search(url) or " " in url:
        raise ValueError("contains a space or a control character")
    try:
        parts = urlsplit(url)
        number = parts.port
    except ValueError:
        # Its text may contain a part of the password.
        raise ValueError("is not a URL") from None
    if parts.scheme not in ("http", "https"):
        raise ValueError("does not begin with http:// or https://")
    if not parts.hostname or not _is_host(parts.hostname) or number == 0:
        raise ValueError("has no valid host and port")
    return url


def backup_url(value: object) -> str:
    url = text(value)
    if _UNPRINTABLE.search(url) or " " in url:
        raise ValueError("contains a space or a control character")
    parts = urlsplit(url)
    if parts.scheme == "file":
        if parts.netloc or not re.match("/[^/]", parts.path):
            raise ValueError("is not file:// and an absolute path")
        return url
    if parts.scheme not in ("s3", "gs", "az"):
        raise ValueError("does not begin with s3://, gs://, az:// or file://")
    if not parts.netloc or not parts.path.strip("/"):
        raise ValueError("does not name a bucket and a directory in it")
    if parts.fragment:
        raise ValueError("has a fragment")
    for endpoint in parse_qs(parts.query, keep_blank_values=True).get("endpoint", ()):
        if not re.fullmatch(r"https?://[A-Za-z0-9._:\[\]-]+(/[!-~]*)?", endpoint):
            raise ValueError("has an endpoint that is not an https:// or http:// URL")
        if not _has_valid_port(endpoint):
            raise ValueError("has an endpoint without a valid host and port")
    return url


def _has_valid_port(url: str) -> bool:
    try:
        return bool(urlsplit(url).hostname) and urlsplit(url).port != 0
    except ValueError:
        return False


def secrets(value: object) -> tuple[str, ...]:
    found = (value,) if isinstance(value, str) else value
    if not isinstance(found, (list, tuple)) or not all(isinstance(secret, str) for secret in found):
        raise TypeError("is not a str or a list of str")
    if any(len(secret.encode(errors="surrogatepass")) < 32 for secret in found):
        raise ValueError("is shorter than 32 bytes")
    return tuple(found)


def networks(value: object) -> tuple[Network, ...]:
    if not isinstance(value, (list, tuple)) or not all(isinstance(network, str) for network in value):
        raise TypeError("is not a list of str")
    try:
        return tuple(ipaddress.ip_network(network) for network in value)
    except ValueError as error:
        raise ValueError(f"contains an invalid network: {error}") from None


def path_patterns(value: object) -> tuple[str, ...]:
    if not isinstance(value, (list, tuple)) or not all(isinstance(pattern, str) for pattern in value):
        raise TypeError("is not a list of str")
    if not all(pattern.startswith(("/", "*")) for pattern in value):
        raise ValueError("contains a path that does not begin with '/' or '*'")
    if any(re.search(r"<[\w:]+>", pattern) for pattern in value):
        raise ValueError("contains a parameter as in urls.py, but only '*' stands for a part of a path")
    return tuple(value)


def database_name_problem(name: str) -> str:
    """Return why LiteFS cannot hold a database with this file name, or ""."""
    if is_in_memory_name(name):
        return "is an in-memory database, which no other process can see"
    if not name or "/" in name or _UNPRINTABLE.search(name):
        return "is not a plain file name, and LiteFS has no subdirectories"
    if name.startswith("."):
        return "begins with '.', which is reserved for LiteFS's own files"
    if suffix := next((suffix for suffix in RESERVED_SUFFIXES if name.endswith(suffix)), None):
        return f"ends with {suffix!r}, which is reserved for LiteFS's own files"
    if len(name.encode()) > 240:
        return "is longer than 240 bytes"
    return ""


def is_in_memory_name(name: str) -> bool:
    """Return True if Django's sqlite3 backend opens an in-memory database for this NAME."""
    return name == ":memory:" or "mode=memory" in name


def redacted(url: str) -> str:
    """Return the URL without its password, even if it is misspelt."""
    return re.sub("(https?://)?.*@", r"\1...@", url, flags=re.DOTALL)


def _is_host(address: str) -> bool:
    try:
        ip = ipaddress.ip_address(address)
    except ValueError:
        # Digits and dots alone are a misspelt IPv4 address.
        return bool(_HOST_NAME.fullmatch(address)) and not re.fullmatch(r"[\d.]+", address)
    return "%" not in address and not ip.is_unspecified and not ip.is_multicast
