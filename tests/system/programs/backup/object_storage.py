"""A local S3 server, SeaweedFS, behind a proxy that makes it slow, full or unreachable."""

import hashlib
import hmac
import json
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from pathlib import Path

from tests.support.local_server import LocalServer
from tests.support.machine import CleanedUp, free_ports, from_conda_forge, wait_until

# The actions of each user. The secret key is always SECRET_KEY.
USERS = {"admin": ["Admin", "Read", "Write", "List", "Tagging"], "reader": ["Read", "List"]}
SECRET_KEY = "of the tests"

_BUCKET = "tests"
_REGION = "us-east-1"
_PORTS = [f"{role}.{kind}" for role in ("master", "volume", "filer", "s3") for kind in ("port", "port.grpc")]


def credentials(user: str = "admin", secret: str = SECRET_KEY) -> dict[str, str]:
    """Return environment variables. Without them, the library would look for credentials on the network."""
    return {"AWS_ACCESS_KEY_ID": user, "AWS_SECRET_ACCESS_KEY": secret}


class ObjectStorage(CleanedUp):
    """An S3 server with one bucket, which keeps its files in `directory`.

    With `runs_last`, other programs get the processor first, as if it ran on another machine.
    """

    def __init__(self, directory: Path, *, runs_last: bool = False) -> None:
        self._directory = directory
        self._runs_last = runs_last
        self._ports = dict(zip(_PORTS, free_ports(len(_PORTS)), strict=True))
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def _host(self) -> str:
        return f"127.0.0.1:{self._ports['s3.port']}"

    @property
    def endpoint(self) -> str:
        return f"http://{self._host}"

    def url(self, path: str, endpoint: str | None = None, bucket: str = _BUCKET) -> str:
        """Return the URL of a path in a bucket, for BACKUP and for Litestream."""
        return f"s3://{bucket}/{path}?endpoint={endpoint or self.endpoint}&forcePathStyle=true&region={_REGION}"

    def start(self) -> None:
        self._directory.mkdir()
        config = self._directory / "s3.json"
        identities = [
            {"name": name, "credentials": [{"accessKey": name, "secretKey": SECRET_KEY}], "actions": actions}
            for name, actions in USERS.items()
        ]
        config.write_text(json.dumps({"identities": identities}))
        weed = from_conda_forge("seaweedfs", "weed")
        with (self._directory / "log").open("wb") as log:
            self._process = subprocess.Popen(
                [
                    *(("nice", "-n", "19") if self._runs_last else ()),
                    *(weed, "server", f"-dir={self._directory}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"),
                    *("-filer", "-s3", f"-s3.config={config}", "-s3.port.iceberg=0"),
                    *("-master.volumeSizeLimitMB=64", "-volume.max=100"),
                    *(f"-{name}={port}" for name, port in self._ports.items()),
                ],
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        if self._runs_last:
            with suppress(OSError):  # the kernel does not group processes by session (sched(7), autogroup)
                Path(f"/proc/{self._process.pid}/autogroup").write_text("19")
        wait_until(self._is_ready, "the S3 server stores a file", context=(self._directory / "log").read_text)

    def _is_ready(self) -> bool:
        """Create the bucket and its volumes. In SeaweedFS's first 15 s, an upload that needs a new volume hangs."""
        with suppress(OSError), closing(HTTPConnection("127.0.0.1", self._ports["master.port"], timeout=60)) as master:
            if self._request("PUT", f"/{_BUCKET}", "") in (200, 409):
                master.request("GET", f"/vol/grow?collection={_BUCKET}&count=4")
                with master.getresponse() as response:
                    return response.status == 200 and self._request("PUT", f"/{_BUCKET}/ready", "") == 200
        return False

    def create_bucket(self, name: str, *allowed: str) -> None:
        """Create a bucket. All users may do what is `allowed`, like "s3:PutObject"."""
        assert self._request("PUT", f"/{name}", "") in (200, 409)
        if allowed:
            rule = {"Effect": "Allow", "Principal": "*", "Action": allowed, "Resource": [f"arn:aws:s3:::{name}/*"]}
            policy = json.dumps({"Version": "2012-10-17", "Statement": [rule]})
            assert self._request("PUT", f"/{name}", "policy=", policy.encode()) == 204

    def _request(self, method: str, path: str, query: str, body: bytes = b"") -> int:
        """Send a request of the admin, signed with AWS Signature Version 4. Return the status of the response."""
        moment = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        digest = hashlib.sha256(body).hexdigest()
        headers = {"host": self._host, "x-amz-content-sha256": digest, "x-amz-date": moment}
        signed = "".join(f"{name}:{value}\n" for name, value in headers.items())
        names = ";".join(headers)
        scope = f"{moment[:8]}/{_REGION}/s3/aws4_request"
        request = hashlib.sha256("\n".join((method, path, query, signed, names, digest)).encode()).hexdigest()
        key = f"AWS4{SECRET_KEY}".encode()
        for part in (*scope.split("/"), f"AWS4-HMAC-SHA256\n{moment}\n{scope}\n{request}"):
            key = hmac.digest(key, part.encode(), "sha256")
        headers["Authorization"] = (
            f"AWS4-HMAC-SHA256 Credential=admin/{scope}, SignedHeaders={names}, Signature={key.hex()}"
        )
        connection = HTTPConnection(self._host, timeout=10)
        try:
            connection.request(method, f"{path}?{query}", body, headers)
            return connection.getresponse().status
        finally:
            connection.close()

    def clean_up(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        for port in self._ports.values():
            for socket in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                socket.unlink()


class FaultyProxy(LocalServer):
    """Forwards requests to an S3 server. `fault` gets the method of each, and can return an HTTP status instead."""

    def __init__(self, endpoint: str) -> None:
        self.fault: Callable[[str], int | None] = lambda method: None
        self.requests = 0
        self._lock = threading.Lock()
        proxy = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def handle(self) -> None:
                with suppress(ConnectionError):
                    super().handle()

            def forward(self) -> None:
                with proxy._lock:
                    proxy.requests += 1
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                if status := proxy.fault(self.command):
                    self.close_connection = True
                    if status > 0:
                        self.send_response(status)
                        self.send_header("Content-Length", "0")
                        self.end_headers()
                    return
                connection = HTTPConnection(endpoint.removeprefix("http://"), timeout=60)
                try:
                    connection.putrequest(self.command, self.path, skip_host=True, skip_accept_encoding=True)
                    for name, value in self.headers.items():
                        connection.putheader(name, value)
                    connection.endheaders(body)
                    response = connection.getresponse()
                    content = response.read()
                    self.send_response(response.status)
                    for name, value in response.getheaders():
                        if name.lower() not in ("transfer-encoding", "content-length", "date", "server"):
                            self.send_header(name, value)
                    length = response.getheader("Content-Length") if self.command == "HEAD" else None
                    self.send_header("Content-Length", length or str(len(content)))
                    self.end_headers()
                    self.wfile.write(content)
                finally:
                    connection.close()

            do_GET = do_PUT = do_POST = do_DELETE = do_HEAD = forward  # noqa: N815

        super().__init__(Handler)


def away(method: str) -> int:
    """A fault: the connection ends without an answer."""
    return -1


def full(method: str) -> int | None:
    """A fault: nothing can be written."""
    return 507 if method in ("PUT", "POST") else None


def slow(method: str) -> None:
    """A fault: each request takes half a second longer."""
    time.sleep(0.5)
