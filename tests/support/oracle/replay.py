"""Sends traffic to a new gunicorn with one worker, and reports the outcome."""

import asyncio
import os
import re
import resource
import signal
import socket
import subprocess
import sys
import tempfile
import time
import zlib
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import aiohttp

from tests.support.oracle import site
from tests.support.oracle.kinds import THREADS, Request

INTERFACES = ("wsgi", "asgi")
STOCK = {"wsgi": "gthread", "asgi": "uvicorn_worker.UvicornWorker"}
OURS = {interface: f"litefs_django.server.{interface}.Worker" for interface in INTERFACES}
_TIMEOUT = 100


@dataclass(frozen=True)
class Answer:
    status: str  # the code, or the client's exception
    checksum: int | None = None


@dataclass(frozen=True)
class Outcome:
    answers: list[Answer]
    seconds: float
    peak_bytes: int
    was_replaced: bool
    log: str

    @property
    def statuses(self) -> dict[str, int]:
        return dict(Counter(sorted(answer.status for answer in self.answers)))


def replay(requests: list[Request], interface: str, worker_class: str) -> Outcome:
    with tempfile.TemporaryDirectory() as directory:
        log = Path(directory, "log")
        with gunicorn(interface, worker_class, log) as url:
            return asyncio.run(_measure(requests, url, log))


@contextmanager
def gunicorn(interface: str, worker_class: str, log: Path, *options: str) -> Iterator[str]:
    # A burst needs more than the usual 1,024 files, on both ends.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 8192)), hard))
    command = [sys.executable, "-m", "gunicorn", f"{site.__name__}:{interface}()", "--no-control-socket"]
    command += ["--workers=1", f"--worker-class={worker_class}", *options]
    if interface == "wsgi":
        command.append(f"--threads={THREADS}")
    variables = {
        "DJANGO_SETTINGS_MODULE": site.__name__,
        "PYTHONPATH": os.pathsep.join(sys.path),
        "SITE_PATH": str(log.parent),
    }
    with socket.create_server(("127.0.0.1", 0), backlog=2048) as listener, log.open("w") as output:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        process = subprocess.Popen(
            [*command, f"--bind=fd://{listener.fileno()}"],
            env=os.environ | variables,
            pass_fds=[listener.fileno()],
            stderr=output,
            start_new_session=True,
        )
    try:
        # A fork of fork_server.py does not inherit the limit of this process.
        resource.prlimit(process.pid, resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE))
        yield url
    except Exception as error:
        error.add_note(log.read_text())
        raise
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


async def _measure(requests: list[Request], url: str, log: Path) -> Outcome:
    connector = aiohttp.TCPConnector(limit=0, force_close=True)
    async with aiohttp.ClientSession(url, connector=connector, timeout=aiohttp.ClientTimeout(_TIMEOUT)) as session:
        session._retry_connection = False  # a second attempt would hide a dropped connection
        first_pid = await _worker_pid(session)
        started = time.monotonic()
        answers = await asyncio.gather(*(_answer(session, request) for request in requests))
        seconds = time.monotonic() - started
        last_pid = await _worker_pid(session)
    output = log.read_text()
    # A worker can still answer while its successor starts.
    was_replaced = last_pid != first_pid or output.count("Booting worker") > 1
    return Outcome(answers, seconds, _peak_bytes(last_pid), was_replaced, output)


async def _worker_pid(session: aiohttp.ClientSession) -> int:
    async with session.get("/pid/", raise_for_status=True) as response:
        return int(await response.read())


def _peak_bytes(pid: int) -> int:
    (kilobytes,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(kilobytes) * 1024


async def _answer(session: aiohttp.ClientSession, request: Request) -> Answer:
    await asyncio.sleep(request.delay)
    method = "GET" if request.body is None else "POST"
    try:
        if request.upgraded_for is not None:
            return await _exchange_messages(session, request.url, request.upgraded_for)
        async with session.request(method, request.url, data=request.body) as response:
            return Answer(str(response.status), zlib.crc32(await response.read()))
    except aiohttp.WSServerHandshakeError as error:
        return Answer(str(error.status))
    except (aiohttp.ClientError, aiohttp.WSMessageTypeError, OSError) as error:
        return Answer(f"{method}: {error!r}")


async def _exchange_messages(session: aiohttp.ClientSession, url: str, seconds: float) -> Answer:
    echoes = b""
    async with session.ws_connect(url) as connection:
        for number in range(site.PIECES):
            await asyncio.sleep(seconds / site.PIECES)
            await connection.send_bytes(bytes([number]))
            echoes += await connection.receive_bytes(timeout=_TIMEOUT)
    return Answer("101", zlib.crc32(echoes))
