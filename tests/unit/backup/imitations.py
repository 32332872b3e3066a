"""A bucket in memory that imitates what the documentation of each service says. No such service is tested itself."""

import hashlib
import re
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from email.message import Message
from html import escape, unescape
from http.server import BaseHTTPRequestHandler
from itertools import count
from urllib.parse import parse_qsl, unquote, urlsplit

from tests.support.local_server import LocalServer

Response = tuple[int, bytes, dict[str, str]]

# With these, no client asks a cloud's metadata address.
CREDENTIALS = {
    "AWS_ACCESS_KEY_ID": "test",
    "AWS_SECRET_ACCESS_KEY": "of the tests",
    "GOOGLE_SERVICE_ACCOUNT_KEY": '{"private_key":"", "private_key_id":"", "client_email":"", "disable_oauth":true}',
}


@dataclass(frozen=True, slots=True)
class Request:
    """`kind` is the method, or LIST, BEGIN, PART, END or ABORT."""

    kind: str
    key: str
    query: dict[str, str]
    headers: Message
    body: bytes

    @property
    def is_conditional(self) -> bool:
        return "If-Match" in self.headers or "If-None-Match" in self.headers

    @property
    def has_checksum(self) -> bool:
        return any(name.lower().startswith(("x-amz-checksum-", "content-md5")) for name in self.headers)


Fault = Callable[[Request], Response | None]


def error(status: int, code: str) -> Response:
    return status, f"<Error><Code>{code}</Code><Message>Refused</Message></Error>".encode(), {}


def without_conditions_and_checksums(request: Request) -> Response | None:
    if request.kind in ("PUT", "PART") and (request.is_conditional or request.has_checksum):
        return error(501, "NotImplemented")
    return None


def without_quoted_etags(request: Request) -> Response | None:
    return error(412, "PreconditionFailed") if '"' in request.headers.get("If-Match", "") else None


def object_lock(request: Request) -> Response | None:
    return error(400, "InvalidRequest") if request.kind in ("PUT", "PART") and not request.has_checksum else None


def without_deletion(request: Request) -> Response | None:
    return error(403, "AccessDenied") if request.kind == "DELETE" else None


@dataclass(frozen=True, slots=True)
class Service:
    """Conditional headers are ignored, as by Garage, unless `rule` refuses them."""

    rule: Fault = lambda request: None
    scheme: str = "s3"
    is_sorted: bool = True
    write_interval: float = 0.0  # seconds between two writes to one key


SERVICES = {
    "Garage": Service(),
    "Backblaze B2, Hetzner": Service(without_conditions_and_checksums),
    "DigitalOcean": Service(without_quoted_etags),
    "Cloudflare R2": Service(write_interval=1.0),
    "Google": Service(scheme="gs", write_interval=1.0),
    "Storj": Service(is_sorted=False),
    "Object Lock": Service(object_lock),
    "key that may not delete": Service(without_deletion),
}


@dataclass(slots=True)
class _File:
    content: bytes
    written_at: float = field(default_factory=time.monotonic)

    @property
    def headers(self) -> dict[str, str]:
        return {"ETag": f'"{hashlib.md5(self.content).hexdigest()}"', "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}


class Imitation(LocalServer):
    """`fault` can answer a request instead. `uploads` are the unfinished ones. `refused` counts its own errors."""

    def __init__(self, service: Service | None = None) -> None:
        self.service = service or Service()
        self.fault: Fault = lambda request: None
        self.files: dict[str, _File] = {}
        self.uploads: dict[str, dict[int, bytes]] = {}
        self.requests: list[tuple[str, str]] = []
        self.refused = 0
        self._ids = count()
        answer = self._answer

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def handle(self) -> None:
                with suppress(ConnectionError):
                    super().handle()

            def serve(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                status, content, headers = answer(_parse(self.command, self.path, self.headers, body))
                self.send_response(status)
                for name, value in {"Content-Length": str(len(content)), "Connection": "close", **headers}.items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(content)

            do_GET = do_PUT = do_POST = do_DELETE = serve  # noqa: N815

        super().__init__(Handler)

    def backup_url(self, path: str = "site") -> str:
        return f"{self.service.scheme}://bucket/{path}?endpoint={self.url}&region=us-east-1"

    def put(self, key: str, content: bytes) -> Response:
        self.files[key] = file = _File(content)
        return 200, b"", file.headers

    def _answer(self, request: Request) -> Response:
        self.requests.append((request.kind, request.key))
        if response := self.fault(request):
            return response
        old = self.files.get(request.key)
        is_early = request.kind == "PUT" and old and time.monotonic() < old.written_at + self.service.write_interval
        if response := error(429, "TooManyRequests") if is_early else self.service.rule(request):
            self.refused += 1
            return response
        handle: Callable[[Request], Response] = getattr(self, f"_{request.kind.lower()}")
        return handle(request)

    def _put(self, request: Request) -> Response:
        return self.put(request.key, request.body)

    def _get(self, request: Request) -> Response:
        if (file := self.files.get(request.key)) is None:
            return error(404, "NoSuchKey")
        if (found := re.fullmatch(r"bytes=(\d+)-(\d+)", request.headers.get("Range", ""))) is None:
            return 200, file.content, file.headers
        first, last, size = int(found[1]), min(int(found[2]), len(file.content) - 1), len(file.content)
        if first >= size:
            return error(416, "InvalidRange")
        return 206, file.content[first : last + 1], file.headers | {"Content-Range": f"bytes {first}-{last}/{size}"}

    def _list(self, request: Request) -> Response:
        def rank(key: str) -> str:
            return key if self.service.is_sorted else hashlib.md5(key.encode()).hexdigest()

        after = request.query.get("continuation-token") or request.query.get("start-after")
        files = {
            key: file for key, file in self.files.copy().items() if key.startswith(request.query.get("prefix", ""))
        }
        keys = sorted((key for key in files if after is None or rank(key) > rank(after)), key=rank)
        items = [
            f"<Contents><Key>{escape(key)}</Key><Size>{len(files[key].content)}</Size>"
            f"<LastModified>2026-01-01T00:00:00Z</LastModified><ETag>{files[key].written_at}</ETag></Contents>"
            for key in keys[:1000]
        ]
        if keys[1000:]:
            items.append(f"<NextContinuationToken>{escape(keys[999])}</NextContinuationToken>")
        return 200, f"<ListBucketResult>{''.join(items)}</ListBucketResult>".encode(), {}

    def _delete(self, request: Request) -> Response:
        if request.key:
            return (204, b"", {}) if self.files.pop(request.key, None) else error(404, "NoSuchKey")
        keys = re.findall("<Key>(.*?)</Key>", request.body.decode())
        for key in keys:
            self.files.pop(unescape(key), None)
        deleted = "".join(f"<Deleted><Key>{key}</Key></Deleted>" for key in keys)
        return 200, f"<DeleteResult>{deleted}</DeleteResult>".encode(), {}

    def _begin(self, request: Request) -> Response:
        self.uploads[name := str(next(self._ids))] = {}
        return 200, f"<Result><UploadId>{name}</UploadId></Result>".encode(), {}

    def _part(self, request: Request) -> Response:
        if (number := int(request.query["partNumber"])) > 1000:  # Scaleway's limit
            return error(400, "InvalidArgument")
        self.uploads.get(request.query["uploadId"], {})[number] = request.body
        return 200, b"", {"ETag": f'"{number}"'}

    def _end(self, request: Request) -> Response:
        parts = self.uploads.pop(request.query["uploadId"])
        _, _, headers = self.put(request.key, b"".join(parts[number] for number in sorted(parts)))
        return 200, f"<Result><ETag>{headers['ETag']}</ETag></Result>".encode(), headers

    def _abort(self, request: Request) -> Response:
        self.uploads.pop(request.query["uploadId"], None)
        return 204, b"", {}


def _parse(method: str, path: str, headers: Message, body: bytes) -> Request:
    url = urlsplit(path)
    query = dict(parse_qsl(url.query, keep_blank_values=True))
    kinds = {"list-type": "LIST", "delete": "DELETE", "uploads": "BEGIN"}
    if "uploadId" in query:
        kind = {"PUT": "PART", "POST": "END", "DELETE": "ABORT"}[method]
    else:
        kind = next((kind for name, kind in kinds.items() if name in query), method)
    return Request(kind, unquote(url.path).lstrip("/").partition("/")[2], query, headers, body)
