"""Clients without the secret that flood a relay.

`python -m tests.support.strangers HOST PORT` runs until stdin is closed.

It prints the number of connections at the end.
"""

import socket
import ssl
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from litefs_django.system.mutual_tls import PROTOCOLS
from tests.support.machine import ROOT

# Connections that each thread keeps open, and seconds between two new ones.
OPEN = 50
PAUSE = 0.005


@contextmanager
def strangers(*addresses: tuple[str, int]) -> Iterator[list[int]]:
    """Flood each address from its own process. At the end, the list contains each process's number of connections."""
    counts: list[int] = []
    with ExitStack() as stack:
        processes = [
            stack.enter_context(
                subprocess.Popen(
                    [sys.executable, "-m", "tests.support.strangers", host, str(port)],
                    cwd=ROOT,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                )
            )
            for host, port in addresses
        ]
        yield counts
        counts += [int(process.communicate()[0]) for process in processes]


def _client_hello() -> bytes:
    """Return the first message of a TLS client without a certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.set_alpn_protocols([*PROTOCOLS])
    sent = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), sent).do_handshake()
    return sent.read()


def _say_nothing(connection: socket.socket) -> None:
    pass


def _say_hello(connection: socket.socket) -> None:
    connection.sendall(_HELLO)


def _say_half(connection: socket.socket) -> None:
    connection.sendall(_HELLO[: len(_HELLO) // 2])


def _talk(connection: socket.socket) -> None:
    """Send data until the relay closes the connection, or reads no more of it."""
    for _ in range(100):
        connection.sendall(_NOISE)


_HELLO = _client_hello()
_NOISE = b"\x16\x03\x01\x40\x00" + bytes(1 << 14)


def _flood(address: tuple[str, int], behave: Callable[[socket.socket], None], is_over: threading.Event) -> int:
    """Return the number of connections."""
    count = 0
    opened: deque[socket.socket] = deque()
    while not is_over.wait(PAUSE):
        with suppress(OSError):
            connection = socket.create_connection(address, timeout=1)
            count += 1
            opened.append(connection)
            behave(connection)
        if len(opened) > OPEN:
            opened.popleft().close()
    for connection in opened:
        connection.close()
    return count


def _main(host: str, port: str) -> None:
    is_over = threading.Event()
    counts: list[int] = []

    def run(behave: Callable[[socket.socket], None]) -> None:
        counts.append(_flood((host, int(port)), behave, is_over))

    threads = [threading.Thread(target=run, args=(it,)) for it in (_say_nothing, _say_hello, _say_half, _talk)]
    for thread in threads:
        thread.start()
    sys.stdin.read()
    is_over.set()
    for thread in threads:
        thread.join()
    sys.stdout.write(f"{sum(counts)}\n")


if __name__ == "__main__":
    _main(*sys.argv[1:])
