import io
import ssl
from http.server import BaseHTTPRequestHandler
from pathlib import Path

from litefs_django.cluster.peers.certificates import issue_for_https
from litefs_django.forwarding.wire import http_client
from litefs_django.forwarding.wire.body import Body
from litefs_django.forwarding.wire.transport import OutgoingRequest
from tests.support.local_server import LocalServer


def test_a_refusal_before_the_end_of_the_body_with_tls(tmp_path: Path) -> None:
    identity, size = issue_for_https("web1", ("secret",), "localhost"), 30 << 20
    (tmp_path / "node.pem").write_text(identity.key_and_certificate)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "node.pem")

    class Refusing(BaseHTTPRequestHandler):
        disable_nagle_algorithm = True

        def setup(self) -> None:
            self.request = context.wrap_socket(self.request, server_side=True)
            super().setup()

        def do_POST(self) -> None:
            self.wfile.write(b"HTTP/1.0 503 -\r\nContent-Length: 4\r\n\r\nfull")
            self.request.close()

    with LocalServer(Refusing) as server:
        response = http_client.send(
            OutgoingRequest(
                url=server.url.replace("http://127.0.0.1", "https://localhost"),
                method="POST",
                target="/",
                headers=[("Content-Length", str(size))],
                body=Body(io.BytesIO(bytes(size)), size, ""),
                timeout=30,
                connect_timeout=30,
                identity=identity,
            )
        )
        assert (response.status_code, b"".join(response)) == (503, b"full")
