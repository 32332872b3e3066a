"""Visitors connect while the real Caddy reloads. This file is also the program that runs in a network of its own."""

import os
import socket
import ssl
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from litefs_django.deploy.machines.machine import SCRIPT
from tests.support.caddy import caddy_program
from tests.support.machine import ROOT, wait_until
from tests.support.requirements import require, require_program

DOMAINS = [f"{number}.site.test" for number in range(3)]


def test_no_handshake_fails(tmp_path: Path) -> None:
    require("A network namespace needs root." if os.geteuid() else None)
    require_program("nft")
    (tmp_path / "Caddyfile").write_text(f"{{\nlocal_certs\nskip_install_trust\n}}\n{' '.join(DOMAINS)}\nrespond 204\n")
    variables = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "PYTHONPATH": str(ROOT)}
    command = ["unshare", "--net", "--pid", "--kill-child", sys.executable, "-m", __name__, str(caddy_program())]
    subprocess.run(command, cwd=tmp_path, env=variables, check=True)


def get(domain: str) -> str:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        with context.wrap_socket(socket.create_connection(("127.0.0.1", 443), 30), server_hostname=domain) as tls:
            tls.sendall(f"GET / HTTP/1.1\r\nHost: {domain}\r\n\r\n".encode())
            return tls.recv(12).decode()[-3:]
    except OSError as error:
        return repr(error)


def reload_during_visits(caddy: str) -> None:
    results: list[str] = []
    served: set[str] = set()
    stop = threading.Event()

    def visit(domain: str) -> None:
        while not stop.is_set():
            results.append(get(domain))
            served.add(domain)

    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run([caddy, "start"], check=True)  # it ends with the namespace
    wait_until(lambda: all(get(each) == "204" for each in DOMAINS), "Caddy has its certificates")
    script = f'{SCRIPT}cd; delaying_visitors "$0" reload --force'
    with ThreadPoolExecutor(3) as threads:
        threads.map(visit, DOMAINS)
        try:
            for _ in range(10):
                subprocess.run(["bash", "-c", script, caddy], check=True)
                served.clear()
                wait_until(lambda: len(served) == 3, "all visitors connect again")
        finally:
            stop.set()
    assert set(results) == {"204"}, Counter(results)
    assert not subprocess.check_output(["nft", "list", "ruleset"])


if __name__ == "__main__":
    reload_during_visits(sys.argv[1])
