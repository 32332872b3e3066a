"""HAProxy, nginx and Caddy with the configurations of the documentation."""

import http.client
import os
import socket
import ssl
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any

from tests.support.caddy import caddy_program
from tests.support.endpoint import Endpoint, Headers, Reply
from tests.support.machine import ROOT, CleanedUp, free_ports, wait_until
from tests.support.node import Node
from tests.support.requirements import require_program

CONFIGURATIONS = ROOT / "docs" / "howto" / "load_balancers"
HOST = "www.example.com"


def create_certificate(directory: Path) -> tuple[Path, Path, Path]:
    """Create files with a self-signed certificate for HOST, its key, and both."""
    certificate, key, both = directory / "site.pem", directory / "site.key", directory / "both.pem"
    names = f"subjectAltName=DNS:{HOST},IP:127.0.0.1"
    kind = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-subj", f"/CN={HOST}", "-addext", names]
    command = ["openssl", "req", "-x509", "-nodes", *kind, "-keyout", str(key), "-out", str(certificate)]
    subprocess.run(command, check=True, capture_output=True)
    both.write_text(certificate.read_text() + key.read_text())
    return certificate, key, both


class Proxy(CleanedUp, Endpoint):
    """One of the programs, with its configuration from the documentation.

    Only addresses and files are replaced. HAProxy logs errors, and has a server for each node.
    """

    def __init__(self, program: str, nodes: list[Node], directory: Path) -> None:
        if program != "caddy":
            require_program(program)
        directory.mkdir(exist_ok=True)
        self.name = program
        self.port, http_port, admin_port = free_ports(3)
        self.directory = directory
        self.log = directory / f"{program}.log"
        self.admin = f"127.0.0.1:{admin_port}"
        certificate, key, both = create_certificate(directory)
        self.context = ssl.create_default_context(cafile=certificate)
        more = "".join(f"    server web{number} 10.0.0.{number}:8000\n" for number in range(4, len(nodes) + 1))
        self.replacements = {
            "server web3 10.0.0.3:8000\n": f"server web3 10.0.0.3:8000\n{more}",
            **{f"10.0.0.{number}:8000": f"{node.address}:{node.port}" for number, node in enumerate(nodes, 1)},
            "    mode http\n": "    mode http\n    log global\n    option httplog\n    option dontlog-normal\n",
            "bind :80\n": f"bind 127.0.0.1:{http_port}\n",
            "bind :443 ": f"bind 127.0.0.1:{self.port} ",
            "/etc/haproxy/www.example.com.pem": str(both),
            "listen 80;": f"listen 127.0.0.1:{http_port};",
            "listen 443 ": f"listen 127.0.0.1:{self.port} ",
            "/etc/nginx/www.example.com.pem": str(certificate),
            "/etc/nginx/www.example.com.key": str(key),
            "proxy_read_timeout 90s": "proxy_read_timeout 5s",
            f"{HOST} {{\n": f"https://{HOST}:{self.port} {{\n\tbind 127.0.0.1\n\ttls {certificate} {key}\n",
        }
        self.process: subprocess.Popen[bytes] | None = None

    def command(self) -> list[str]:
        """Write the configuration. Return the command that runs the program in the foreground."""
        name = {"haproxy": "haproxy.cfg", "nginx": "nginx.conf", "caddy": "Caddyfile"}[self.name]
        text = (CONFIGURATIONS / name).read_text()
        for old, new in self.replacements.items():
            text = text.replace(old, new)
        file, around = self.directory / name, self.directory / "around"
        file.write_text(text)
        if self.name == "haproxy":
            around.write_text(f"global\n    stats socket ipv4@{self.admin}\n    log stdout format raw local0\n")
            return ["haproxy", "-db", "-f", str(around), "-f", str(file)]
        if self.name == "nginx":
            around.write_text(
                f"daemon off;\npid {self.directory}/pid;\nevents {{}}\nhttp {{\naccess_log off;\ninclude {file};\n}}\n"
            )
            return ["nginx", "-e", "stderr", "-c", str(around), "-g", "error_log stderr;"]
        around.write_text(f"{{\n\tadmin {self.admin}\n\tauto_https disable_redirects\n}}\n{text}")
        return [str(caddy_program()), "run", "--adapter", "caddyfile", "--config", str(around)]

    def start(self) -> None:
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                self.command(), env=os.environ | {"HOME": str(self.directory)}, stdout=log, stderr=log
            )
        wait_until(self.answers, "the proxy answers", context=self.log.read_text)

    def answers(self) -> bool:
        with suppress(OSError, http.client.HTTPException):
            return self.fetch("GET", "/ping/").status < 500
        return False

    def clean_up(self) -> None:
        if self.process is not None:
            self.process.terminate()
            self.process.wait(20)

    def connect(self, timeout: float = 60.0) -> http.client.HTTPSConnection:
        connection = http.client.HTTPSConnection(self.address, self.port, timeout=timeout, context=self.context)
        connection.connect()
        return connection

    def fetch(self, method: str, path: str, body: Any = None, headers: Headers = (), **options: Any) -> Reply:
        return super().fetch(method, path, body, [("Host", HOST), *headers], **options)

    def uses(self, node: Node) -> bool:
        """Return True if one of the next reads is slow or comes from this node."""
        for _ in range(9):
            try:
                if self.fetch("GET", "/has/?name=x", timeout=2).json["node"] == node.name:
                    return True
            except TimeoutError:
                return True
        return False

    def healthy_servers(self, backend: str) -> list[str]:
        """Return the servers that HAProxy uses, without backup servers."""
        host, port = self.admin.split(":")
        with socket.create_connection((host, int(port))) as connection:
            connection.sendall(b"show stat\n")
            lines = connection.makefile().read().splitlines()
        rows = [line.split(",") for line in lines]
        return [row[1] for row in rows if row[0] == backend and row[1] != "BACKEND" and row[17:20:2] == ["UP", "1"]]
