"""A backup in object storage, with only those requests that all services have: no conditional writes, and no copies."""

from __future__ import annotations

import logging
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from http import HTTPStatus
from itertools import batched, chain
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qs, unquote, urlsplit

import obstore
from obstore import exceptions
from obstore.store import S3Store, from_url

from litefs_django.backup.errors import BackupError, DamagedBackup, MissingFile, UnfinishedUpload
from litefs_django.backup.storage import ListedFile
from litefs_django.conf.validators import redacted

if TYPE_CHECKING:
    from obstore.store import ObjectStore


logger = logging.getLogger("litefs_django.backup")

PART_SIZE = 8 << 20  # larger files are sent in parts
WRITE_INTERVAL = 1.05  # seconds; Cloudflare R2 and Google accept one write a second to a file
_MAX_PARTS = 1000  # Scaleway's limit; Amazon's is 10,000
_PAGE = 1000  # files in one answer to a listing
# Files in one deletion. The other services stop at the first missing file, and the group is then deleted one by one.
_DELETED_AT_ONCE_IN_S3 = 1000
_DELETED_AT_ONCE = 20
_SMALL = 256 << 10  # bytes of a request that has the short timeout
_SHORT_TIMEOUT = 15  # seconds
_PART_TIMEOUT = 120  # seconds for each PART_SIZE of a larger request
_FIRST_RETRY_TIMEOUT = 15.0  # seconds of retries if the storage has not answered yet: the URL may be wrong

# Litestream reads the time of the last commit from these metadata. Azure allows no hyphen.
_TIME = {"s3": "litestream-timestamp", "gs": "litestream-timestamp", "az": "litestreamtimestamp"}
# The variables from which obstore takes S3's endpoint. The first one wins.
_ENDPOINT_VARIABLES = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_ERRORS = (exceptions.BaseError, NotImplementedError, OSError)
_FIRST_PAUSE = 0.25  # seconds until a failed request is repeated
_MAX_PAUSE = 4.0  # seconds


class _RequestFailed(BackupError):
    """A request has failed with this HTTP status; 0 without a response."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status

    @property
    def is_lasting(self) -> bool:
        """True if the same request would fail again."""
        is_temporary = self.status in (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
        return 300 <= self.status < 500 and not is_temporary


class Bucket:
    """A Storage. It repeats a read for up to `retry_timeout` seconds after an error that may be temporary."""

    def __init__(self, url: str, retry_timeout: float = 0.0) -> None:
        self._url = url
        self._retry_timeout = retry_timeout
        # The next three come from the service's responses.
        self._has_answered = False
        self._is_sorted: bool | None = None  # None until a listing has a full page; Storj lists files in any order
        self._sends_checksums = False  # buckets with Object Lock require them, and some services reject them
        self._clients: dict[tuple[int, bool], ObjectStore] = {}  # by timeout, and use of checksums
        self._client(0)  # raises for an invalid URL

    def _client(self, size: int, *, with_checksums: bool = False) -> ObjectStore:
        """Return a client for requests with this many bytes."""
        # The timeout is that of a whole request. A request that hangs delays the backup by that time.
        timeout = _SHORT_TIMEOUT if size <= _SMALL else _PART_TIMEOUT * max(1, size // PART_SIZE)
        key = (timeout, with_checksums)
        if key not in self._clients:
            self._clients[key] = _connect(self._url, timeout=timeout, with_checksums=with_checksums)
        return self._clients[key]

    def files(self, directory: str, start: str = "", end: str = "~") -> list[ListedFile]:
        return self._repeating(partial(self._list, directory, f"{directory}/{start}", f"{directory}/{end}"))

    def _list(self, directory: str, start: str, end: str) -> list[ListedFile]:
        """List only from `start` to `end` if the service sorts its files. Otherwise, list and filter all."""
        found: list[ListedFile] = []
        offset = start if self._is_sorted and not start.endswith("/") else None
        for page in obstore.list(self._client(0), directory, offset=offset, chunk_size=_PAGE):
            entries = [
                ListedFile(file["path"], file["size"], file["e_tag"] or str(file["last_modified"])) for file in page
            ]
            paths = [entry.path for entry in entries]
            if self._is_sorted is None and len(page) == _PAGE:
                self._is_sorted = paths == sorted(paths)
                if self._is_sorted:  # begin again, now at the offset
                    return self._list(directory, start, end)
            found += [entry for entry in entries if start < entry.path < end]
            if self._is_sorted and paths[-1] >= end:
                break
        return found

    def directories(self, directory: str) -> list[str]:
        found = self._repeating(lambda: obstore.list_with_delimiter(self._client(0), directory))
        paths = [*found["common_prefixes"], *(file["path"].rpartition("/")[0] for file in found["objects"])]
        return sorted({path.removeprefix(directory).lstrip("/").partition("/")[0] for path in paths} - {""})

    def read(self, path: str, start: int = 0, end: int | None = None) -> bytes:
        if end is None:
            return bytes(self._repeating(lambda: obstore.get(self._client(0), path).bytes(), path))
        client = self._client(end - start)
        return bytes(self._repeating(lambda: obstore.get_range(client, path, start=start, end=end), path))

    def _repeating[T](self, request: Callable[[], T], path: str | None = None) -> T:
        """Return the result of a request, which runs again after temporary errors. `path` is the file that it reads."""
        began = time.monotonic()
        pause = 0.0
        while True:
            try:
                with self._errors(path):
                    return request()
            except _RequestFailed as error:
                timeout = self._retry_timeout if self._has_answered else min(self._retry_timeout, _FIRST_RETRY_TIMEOUT)
                if error.is_lasting or time.monotonic() >= began + timeout:
                    raise
                if not pause:
                    logger.warning("%s. Retrying for %g s.", str(error).rstrip("."), timeout)
            pause = min(2 * pause, _MAX_PAUSE) if pause else _FIRST_PAUSE
            time.sleep(pause)

    def write(self, path: str, content: Iterable[bytes], size: int, time: float | None = None) -> None:
        attributes = None
        if time is not None:
            attributes = {_TIME[urlsplit(self._url).scheme]: datetime.fromtimestamp(time, UTC).isoformat()}
        start = bytearray()
        rest = iter(content)
        for chunk in rest:
            start += chunk
            if len(start) >= PART_SIZE:
                parts = chain([bytes(start)], rest)
                del start  # the upload takes long, and must not keep a second copy of this part in memory
                part_size = max(PART_SIZE, size // _MAX_PARTS + 1)
                return self._write_parts(path, parts, part_size, attributes)
        return self._write_at_once(path, start, attributes)

    def _write_at_once(self, path: str, content: bytearray, attributes: Any) -> None:
        """Send the file in one request. If S3 rejects it, try the other choice of checksums, and keep what works."""

        def put(with_checksums: bool) -> None:
            client = self._client(len(content), with_checksums=with_checksums)
            with self._errors():
                obstore.put(client, path, content, attributes=attributes, use_multipart=False)
            self._sends_checksums = with_checksums

        with_checksums = self._sends_checksums
        try:
            put(with_checksums)
        except _RequestFailed as error:
            if error.status != HTTPStatus.BAD_REQUEST or not self._url.startswith("s3:"):
                raise
            with suppress(_RequestFailed):
                return put(not with_checksums)
            raise

    def _write_parts(self, path: str, content: Iterator[bytes], part_size: int, attributes: Any) -> None:
        """Send the file in parts. An earlier, small write has shown if the bucket requires checksums."""
        client = self._client(part_size, with_checksums=self._sends_checksums)
        # put() would end with a panic if `content` used obstore, too.
        writer = obstore.open_writer(client, path, attributes=attributes, buffer_size=part_size, max_concurrency=1)
        try:
            for chunk in content:
                try:
                    writer.write(chunk)
                except _ERRORS as error:
                    raise self._as_backup_error(error) from error
        except BaseException as error:
            with self._ending_upload():
                writer.__exit__(type(error), error, None)  # aborts
            raise
        with self._ending_upload():
            writer.close()

    def try_parts(self, path: str, content: bytes) -> None:
        """Write a small file as if it were a large one, after an upload that is aborted."""

        def failing() -> Iterator[bytes]:
            yield content
            yield b""  # waits for the part
            raise InterruptedError

        with suppress(InterruptedError):
            self._write_parts(path, failing(), len(content), None)
        self._write_parts(path, iter([content]), len(content), None)

    @contextmanager
    def _ending_upload(self) -> Iterator[None]:
        try:
            yield
        except _ERRORS as error:
            raise UnfinishedUpload(str(self._as_backup_error(error))) from error

    def delete(self, paths: Sequence[str]) -> None:
        count = _DELETED_AT_ONCE_IN_S3 if self._url.startswith("s3:") else _DELETED_AT_ONCE
        for group in batched(paths, count, strict=False):
            try:
                with self._errors(group[0]):
                    obstore.delete(self._client(PART_SIZE if len(group) > 1 else 0), group)
            except MissingFile:
                if len(group) > 1:
                    for path in group:
                        self.delete([path])

    @contextmanager
    def _errors(self, path: str | None = None) -> Iterator[None]:
        try:
            yield
        except _ERRORS as error:
            raise self._as_backup_error(error, path) from error
        self._has_answered = True

    def _as_backup_error(self, error: Exception, path: str | None = None) -> BackupError:
        """Translate an error of obstore, whose HTTP status is only in its text. `path` is the file that is read."""
        found = re.search(r"status code: (\d{3})", str(error))
        status = int(found[1]) if found else 0
        if path is not None and isinstance(error, FileNotFoundError) and "NoSuchBucket" not in str(error):
            return MissingFile(f"{path} in {self._url} is missing.", path)
        if path is not None and status == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
            return DamagedBackup(f"{path} in {self._url} is damaged: it is incomplete.", path)
        return _RequestFailed(f"{self._url}: {_reason(str(error))}", status)


def _reason(text: str) -> str:
    """Return the reason from an error of obstore, without the request and its duration, which differ each time."""
    reason, _, details = text.partition("\n\nDebug source")
    if found := re.search(r"<Code>(.*?)</Code>\s*<Message>(.*?)</Message>", reason, re.DOTALL):
        return f"{found[2]} ({found[1]})"
    causes = re.findall(r'message: "([^"]+)"', details)
    if "latest/api/token" in reason:  # health/storage_errors.py looks for this part of the request
        causes.append("no credentials from latest/api/token")
    return ": ".join([reason.rpartition(" - ")[2].strip(), *causes[-1:]])


def endpoint_variable(url: str) -> str | None:
    """Return the environment variable that chooses the server, if the URL does not."""
    if not url.startswith("s3:") or "endpoint" in parse_qs(urlsplit(url).query):
        return None
    return next((name for name in _ENDPOINT_VARIABLES if name in os.environ), None)


def _connect(url: str, *, timeout: int, with_checksums: bool) -> ObjectStore:
    # Reject credentials first, because other errors show the whole URL. A secret key may contain slashes.
    if re.match(r"s3://[^/]*(@|:[^?]*@)", url):
        raise BackupError(f"{redacted(url)} has a user name or a password. Put the credentials in the environment")
    parts = urlsplit(url)
    parameters = {name: values[-1] for name, values in parse_qs(parts.query).items()}
    name = endpoint_variable(url)
    endpoint = os.environ[name] if name else parameters.get("endpoint", "")
    if name and not re.fullmatch(r"https?://[!-~]+", endpoint):
        raise BackupError(
            f"{url} has no endpoint, so {name} applies, and {endpoint!r} is not a URL. Correct the variable, "
            "or add ?endpoint=https://... to the URL"
        )
    config: dict[str, Any] = {}
    if parts.scheme == "s3":
        config = _s3_config(parts.netloc, parameters)
        if with_checksums:
            config["checksum_algorithm"] = "SHA256"
    elif endpoint:
        config = {"endpoint" if parts.scheme == "az" else "base_url": endpoint}
    # Only obstore can repeat a part of a large upload.
    if timeout == _SHORT_TIMEOUT:
        retries = 2
        retry_timeout = 5
    else:
        retries = 20
        retry_timeout = min(timeout + 5, 240)
    options: dict[str, Any] = {
        "config": config or None,
        "client_options": {
            "allow_http": endpoint.startswith("http://"),
            "timeout": f"{timeout}s",
            "connect_timeout": "10s",
        },
        "retry_config": {
            "max_retries": retries,
            "retry_timeout": timedelta(seconds=retry_timeout),
            "backoff": {"init_backoff": timedelta(seconds=0.1), "max_backoff": timedelta(seconds=3), "base": 2},
        },
    }
    try:
        if parts.scheme == "s3":  # from_url() of obstore 0.12 rejects the key aws_endpoint_url_s3
            return S3Store(parts.netloc, prefix=unquote(parts.path).strip("/"), **options)
        return from_url(parts._replace(query="").geturl(), **options)
    except (exceptions.BaseError, ValueError) as error:
        raise BackupError(f"{url}: {_reason(str(error))}") from error


def _s3_config(bucket: str, parameters: dict[str, str]) -> dict[str, Any]:
    """Translate the parameters of Litestream's URLs. They win over the environment."""
    config: dict[str, Any] = {name: parameters[name] for name in ("endpoint", "region") if name in parameters}
    is_virtual = parameters.get("forcePathStyle", "true").lower() not in ("1", "true")
    if "forcePathStyle" in parameters or "endpoint" in config:
        config["virtual_hosted_style_request"] = is_virtual
    if "endpoint" in config:
        if is_virtual:
            config["endpoint"] = config["endpoint"].replace("://", f"://{bucket}.", 1)
        config["aws_endpoint_url_s3"] = config["endpoint"]  # AWS_ENDPOINT_URL_S3 would win over "endpoint"
    return config
