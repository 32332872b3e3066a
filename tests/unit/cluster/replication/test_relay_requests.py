"""Requests to another node's LiteFS and supervisor through the relays."""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from litefs_django.cluster.peers.certificates import issue
from litefs_django.cluster.peers.control import ControlServer, ProgressCallback, ask_node
from litefs_django.cluster.peers.peers import Peers, ask_all_nodes
from litefs_django.cluster.replication.relay import CONTROL_REQUESTS
from litefs_django.litefs.api import LiteFSClient, RelayEndpoint
from litefs_django.supervisor.processes.first_sync import describe_no_primary
from litefs_django.system.errors import LiteFSApiError, SupervisorError
from litefs_django.system.mutual_tls import API, CONTROL
from tests.support.machine import SECRET
from tests.support.relays import Relays, relays
from tests.unit.cluster.replication.test_relay import OTHER_SECRET, connecting, ended
from tests.unit.litefs.test_api import INFO

WEB1 = issue("web1", (SECRET,))
# What the relay sends to LiteFS after the first line.
CONSTANT = b"Host: litefs\r\nConnection: close\r\n\r\n"


class AnsweringLiteFS:
    """A server that answers each request with LiteFS's INFO, and records the requests."""

    def __init__(self) -> None:
        self.heard: list[bytes] = []

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        self.heard.append(head)
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s" % (len(INFO), INFO))
        await writer.drain()
        if b"Connection: close" not in head:
            self.heard.append(await reader.read())


def url_of(found: Relays) -> str:
    return f"https://{found.address[0]}:{found.address[1]}"


async def ask(found: Relays, request: bytes, protocol: str = API, **who: str) -> bytes:
    """Send these bytes to web2's relay, and return the response; b"" if there is none."""
    context = connecting(**{"name": "web1", **who}, protocol=protocol)
    try:
        reader, writer = await asyncio.open_connection(*found.address, ssl=context, server_hostname="")
        found.writers.append(writer)
        writer.write(request)
        return await ended(reader)
    except OSError:
        return b""


async def test_api_request_does_not_need_the_lease() -> None:
    litefs = AnsweringLiteFS()
    async with relays(litefs.serve) as found:
        for holder in ("web2", "web1", ""):
            found.holders.update(web1=holder, web2=holder)
            client = LiteFSClient(url_of(found), peer=RelayEndpoint("web2", WEB1))
            assert (await asyncio.to_thread(client.info)).cluster_id == "LFSC1"


async def test_api_request_leaves_no_connection() -> None:
    """A node that waits for another one to catch up sends many per second."""
    litefs = AnsweringLiteFS()
    async with relays(litefs.serve) as found:
        before = len(found.answering._tasks)
        await asyncio.to_thread(LiteFSClient(url_of(found), peer=RelayEndpoint("web2", WEB1)).info)
        while len(found.answering._tasks) > before:
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("path", ["/info", "/debug/vars", "/metrics"])
async def test_allowed_api_requests(path: str) -> None:
    litefs = AnsweringLiteFS()
    async with relays(litefs.serve) as found:
        question = b"GET %s HTTP/1.1\r\n" % path.encode()
        assert (await ask(found, question + b"X: y\r\n\r\n")).endswith(INFO)
        assert litefs.heard == [question + CONSTANT]


@pytest.mark.parametrize(
    "request_line",
    [
        "POST /info",
        "POST /promote",
        "POST /handoff?nodeID=1",
        "POST /stream",
        "GET /export?name=db",
        "GET /info?x",
        "GET /info/",
        "GET  /info",
        "GET http://x/info",
        "PRI *",
        "",
    ],
)
async def test_other_requests_do_not_reach_litefs(request_line: str) -> None:
    """LiteFS has no authentication and would execute them."""
    litefs = AnsweringLiteFS()
    async with relays(litefs.serve) as found:
        assert await ask(found, f"{request_line} HTTP/1.1\r\nHost: x\r\n\r\n".encode()) == b""
    assert litefs.heard == []


async def test_regular_requests_share_a_connection() -> None:
    litefs = AnsweringLiteFS()
    async with relays(litefs.serve) as found:
        before = set(found.answering._tasks)
        peers = Peers({"web2": url_of(found)}, WEB1, idle={})
        for _ in range(3):
            assert await asyncio.to_thread(peers.find_info, "web2", 30)
        (serving,) = found.answering._tasks - before
        serving.cancel()
        await asyncio.wait([serving])
        assert await asyncio.to_thread(peers.find_info, "web2", 30), "on a new connection"
        assert peers.idle is not None
        peers.idle["web2"].pop().close()
    assert litefs.heard == [b"GET /info HTTP/1.1\r\n" + CONSTANT] * 4


async def test_no_other_request_follows_on_an_open_connection() -> None:
    litefs = AnsweringLiteFS()
    rest = b" HTTP/1.1\r\nConnection: keep-alive\r\n\r\n"
    async with relays(litefs.serve) as found:
        await ask(found, b"GET /info" + rest + b"POST /promote" + rest)
    assert len(litefs.heard) == 1


async def test_one_api_request_per_connection() -> None:
    """Later data is not forwarded."""
    litefs = AnsweringLiteFS()
    question = b"GET /info HTTP/1.1\r\n"
    async with relays(litefs.serve, silence=0.5) as found:
        assert (await ask(found, question + b"\r\nPOST /promote HTTP/1.1\r\nHost: x\r\n\r\n")).endswith(INFO)
    assert litefs.heard == [question + CONSTANT]


async def test_incomplete_request_times_out() -> None:
    async with relays(AnsweringLiteFS().serve, silence=0.3) as found:
        assert await ask(found, b"GET /info HTTP/1.1\r\n") == b""


@pytest.mark.parametrize("who", [{"name": "web3"}, {"name": "web2"}, {"name": "web1", "secret": OTHER_SECRET}])
@pytest.mark.parametrize("protocol", [API, CONTROL])
async def test_nothing_for_strangers(who: dict[str, str], protocol: str, tmp_path: Path) -> None:
    litefs, asked = AnsweringLiteFS(), Asked()
    with asked.serving(tmp_path):
        async with relays(litefs.serve, control=tmp_path / "control") as found:
            request = b"GET /info HTTP/1.1\r\n\r\n" if protocol == API else STOP
            assert await ask(found, request, protocol, **who) == b""
    assert litefs.heard == []
    assert asked.requests == []


async def test_address_of_another_node(tmp_path: Path) -> None:
    """Neither LiteFS nor the supervisor of that node may get the request."""
    litefs, asked = AnsweringLiteFS(), Asked()
    with asked.serving(tmp_path):
        async with relays(litefs.serve, control=tmp_path / "control") as found:
            client = LiteFSClient(url_of(found), peer=RelayEndpoint("web3", WEB1))
            with pytest.raises(LiteFSApiError, match="connected to web2 instead of web3"):
                await asyncio.to_thread(client.info)
            with pytest.raises(
                SupervisorError, match=r"litefs_run of web3 did not answer .* connected to web2 instead"
            ):
                await ask_supervisor(found, "stop", name="web3")
    assert litefs.heard == []
    assert asked.requests == []


async def test_error_names_another_secret() -> None:
    async with relays(AnsweringLiteFS().serve) as found:
        nodes = Peers({"web1": "", "web2": url_of(found)}, issue("web1", (OTHER_SECRET,)))
        with pytest.raises(LiteFSApiError, match=r'refused the connection: LITEFS\["SECRET"\] is different there'):
            await asyncio.to_thread(nodes.client("web2").info)
        awaited = await asyncio.to_thread(describe_no_primary, nodes, ["web2"], {})
        assert awaited.startswith("a primary (web2: https://")
        assert awaited.endswith(" is different there. Set the same value on all nodes)")
        (report,) = await asyncio.to_thread(ask_all_nodes, nodes, ["web2"])
        assert report.has_other_secret


async def test_error_for_an_unknown_node() -> None:
    async with relays(AnsweringLiteFS().serve) as found:
        client = LiteFSClient(url_of(found), peer=RelayEndpoint("web2", issue("web9", (SECRET,))))
        with pytest.raises(LiteFSApiError, match=r'LITEFS\["NODES"\] does not contain web9'):
            await asyncio.to_thread(client.info)


def test_relay_accepts_and_does_not_answer() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"https://127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(LiteFSApiError, match=r"did not answer within 0\.2 s"):
            LiteFSClient(url, 0.2, RelayEndpoint("web2", WEB1)).info()


# Supervisors.

STOP = b'{"version": 1, "request": "stop"}\n'


class Asked:
    """A supervisor's control socket that records its requests."""

    def __init__(self) -> None:
        self.requests: list[Mapping[str, Any]] = []

    def serving(self, run_path: Path) -> closing[ControlServer]:
        return closing(ControlServer(run_path, {"promote": self._promote, "stop": self._stop}))

    def _promote(self, request: Mapping[str, Any], say: ProgressCallback) -> str:
        self.requests.append(request)
        say("waits")
        if request.get("node") == "web9":
            raise SupervisorError("There is no web9.")
        return "It is."

    def _stop(self, request: Mapping[str, Any], say: ProgressCallback) -> str:
        self.requests.append(request)
        return "It stops."


def ask_supervisor(
    found: Relays, request: str, say: Callable[[str], None] = lambda text: None, *, name: str = "web2", **arguments: Any
) -> Awaitable[Any]:
    nodes = Peers({name: url_of(found)}, WEB1)
    return asyncio.to_thread(ask_node, nodes, name, request, say, timeout=5.0, **arguments)


async def test_request_to_a_supervisor(tmp_path: Path) -> None:
    asked = Asked()
    said: list[str] = []
    with asked.serving(tmp_path):
        async with relays(AnsweringLiteFS().serve, control=tmp_path / "control") as found:
            assert await ask_supervisor(found, "promote", said.append, node="web1", forwarded=True) == "It is."
            with pytest.raises(SupervisorError, match=r"There is no web9\."):
                await ask_supervisor(found, "promote", said.append, node="web9", forwarded=True)
    assert said == ["waits", "waits"]
    assert asked.requests[0] == {"version": 1, "request": "promote", "node": "web1", "forwarded": True}


async def test_supervisor_is_not_running(tmp_path: Path) -> None:
    async with relays(AnsweringLiteFS().serve, control=tmp_path / "control") as found:
        with pytest.raises(SupervisorError, match=r"ended before it answered|did not answer"):
            await ask_supervisor(found, "promote", node="web1")


@pytest.mark.parametrize("line", [STOP, b"{}\n", b"[]\n", b"5\n", b"{\n", b"\xff\n", b'{"request": []}\n', b"\n"])
async def test_other_control_requests_are_refused(line: bytes, tmp_path: Path) -> None:
    """Among them `stop`, and anything that is not a valid request."""
    asked = Asked()
    with asked.serving(tmp_path):
        async with relays(AnsweringLiteFS().serve, control=tmp_path / "control") as found:
            assert await ask(found, line, CONTROL) == b""
    assert asked.requests == []


def test_names_of_control_requests() -> None:
    """Supervisors of other releases send the same."""
    expected = """
        accept_data_loss change_files check commands first_copy job_claim keep_role leaving promote secret_keys
        starts_jobs status unreachable
    """
    assert set(expected.split()) == CONTROL_REQUESTS
