"""Streams through two relays, with a simple server in the place of LiteFS.

tests/mount/test_relay.py has real LiteFS.
"""

import asyncio
import hashlib
import logging
import os
import socket
import ssl
import threading
from contextlib import ExitStack
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from litefs_django.cluster.peers.certificates import Authority, issue
from litefs_django.cluster.replication import relay as relay_module
from litefs_django.cluster.replication.relay import Relay
from litefs_django.system.errors import SupervisorError
from litefs_django.system.mutual_tls import REPLICATION
from tests.support.machine import SECRET, free_ports
from tests.support.relays import RelayProcess, Relays, no_raft, relays
from tests.unit.cluster.replication.frames import READY, frame

OTHER_SECRET = "of another cluster, and long enough too"
MEGABYTE = 1 << 20


async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while chunk := await reader.read(65536):
        writer.write(chunk)
        await writer.drain()


async def is_served(found: Relays) -> bool:
    """Return True if a stream from web1 reaches the LiteFS of web2."""
    reader, writer = await found.connect()
    try:
        writer.write(b"hello")
        return await reader.read(5) == b"hello"
    except ConnectionError:
        return False


async def ended(reader: asyncio.StreamReader) -> bytes:
    """Return the remaining data once the connection has ended, cleanly or not."""
    try:
        return await reader.read()
    except ConnectionError:
        return b""


async def test_a_new_stream_ends_the_last_one_of_its_node() -> None:
    """After a network outage, only the replica knows that the last one is dead."""

    async def connect(found: Relays, data: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await found.connect()
        writer.write(data)
        assert await reader.readexactly(len(data)) == data
        return reader, writer

    async with relays(echo) as found, asyncio.timeout(30):
        reader, writer = await connect(found, frame(1, READY))
        await connect(found, frame(1, b'{"id": 1}'))
        writer.write(b"alive")
        assert await reader.readexactly(5) == b"alive", "another request is no stream"
        await connect(found, frame(1, READY))
        assert await ended(reader) == b""


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
async def test_data_in_both_directions(host: str) -> None:
    async with relays(echo, host=host) as found:
        reader, writer = await found.connect()
        sent = os.urandom(8 * MEGABYTE)
        received, _ = await asyncio.gather(reader.readexactly(len(sent)), write(writer, sent))
        assert received == sent


async def write(writer: asyncio.StreamWriter, data: bytes) -> None:
    writer.write(data)
    await writer.drain()


async def test_data_is_delivered_before_the_stream_ends() -> None:
    data = os.urandom(8 * MEGABYTE)
    received: asyncio.Queue[bytes] = asyncio.Queue()

    async def listen(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        received.put_nowait(await reader.read())

    async def say(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await write(writer, data)

    async with relays(listen) as found:
        reader, writer = await found.connect()
        await write(writer, data)
        writer.write_eof()
        assert await received.get() == data
        assert await ended(reader) == b""
    async with relays(say) as found:
        reader, _ = await found.connect()
        assert await reader.read() == data


async def test_no_stream_without_the_lease() -> None:
    """Each of the two relays checks it."""
    async with relays(echo) as found:
        assert await is_served(found)
        for name in ("web1", "web2"):
            found.holders[name] = "web1"
            assert not await is_served(found)
            found.holders[name] = "web2"
        assert await is_served(found)


async def test_no_stream_if_the_lease_is_lost_while_connecting() -> None:
    """No data may reach the other LiteFS."""
    received: list[bytes] = []

    async def listen(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        received.append(await reader.read())

    async with relays(listen) as found:
        answers = iter([True, False])
        found.asking.holds = lambda member: next(answers)
        reader, writer = await found.connect()
        writer.write(b"hello")
        assert await ended(reader) == b""
        assert next(answers, None) is None
        assert b"hello" not in received


@pytest.mark.parametrize("side", ["asking", "answering"])
async def test_cut_ends_all_streams_to_a_member(side: str) -> None:
    async with relays(echo) as found:
        streams = [await found.connect() for _ in range(3)]
        for reader, writer in streams:
            writer.write(b"hello")
            assert await reader.readexactly(5) == b"hello"
        getattr(found, side).cut("web1")
        for reader, writer in streams:
            writer.write(b"still")
            assert await reader.readexactly(5) == b"still"
        getattr(found, side).cut("web2")
        for reader, _ in streams:
            assert await ended(reader) == b""


async def test_cut_ends_half_open_streams() -> None:
    """Otherwise a new connection to the old primary outlives the failover."""
    async with relays(echo) as found:
        with socket.create_server(("127.0.0.1", 0)) as hanging:
            found.asking._endpoints["web2"] = hanging.getsockname()
            reader, _ = await found.connect()
            taken, _ = await asyncio.to_thread(hanging.accept)
            with taken:
                found.asking.cut("web2")
                assert await ended(reader) == b""


async def test_stream_without_data_is_cut(caplog: pytest.LogCaptureFixture) -> None:
    """The time counts from the connect, although the connecting side sends data."""
    heard = asyncio.Event()

    async def say_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await reader.read(65536):
            heard.set()

    async with relays(say_nothing, silence=3.0) as found:
        reader, writer = await found.connect()
        writer.write(b"hello")
        await heard.wait()
        assert await ended(reader) == b""
    assert "Cut a stream from web2: no response for 3 s." in caplog.messages


async def test_silent_stream_is_not_cut_while_litefs_answers() -> None:
    """LiteFS sends nothing while it verifies a large transaction. tests/faults/test_large.py has a real one."""
    requests: asyncio.Queue[bytes] = asyncio.Queue()

    async def verify(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if (received := await reader.read(65536)) == b"hello":
            for _ in range(4):
                assert (await requests.get()).startswith(b"GET /info HTTP/1.1\r\n")
            writer.write(b"verified")
        else:
            requests.put_nowait(received)
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")

    async with relays(verify, silence=2.0) as found:
        reader, writer = await found.connect()
        writer.write(b"hello")
        assert await reader.read(8) == b"verified"


async def test_relay_does_not_answer(caplog: pytest.LogCaptureFixture) -> None:
    async with relays(echo, silence=0.3) as found:
        with socket.create_server(("127.0.0.1", 0)) as hanging:
            found.asking._endpoints["web2"] = hanging.getsockname()
            assert not await is_served(found)
    assert "Cannot reach web2: no answer for 0.3 s" in caplog.messages


async def test_slow_stream_is_not_cut() -> None:
    """Neither with pauses between the data, nor while the reader is slower than the limit."""
    data = os.urandom(MEGABYTE)

    async def say(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for _ in range(20):
            await asyncio.sleep(0.1)
            writer.write(b"x")
        for _ in range(64):
            await write(writer, data)
        writer.write_eof()
        await reader.read()

    async with relays(say, silence=1.5) as found:
        reader, _ = await found.connect()
        assert await reader.readexactly(20) == b"x" * 20
        await asyncio.sleep(2.0)
        for _ in range(64):
            assert await reader.readexactly(MEGABYTE) == data


@pytest.mark.slow
def test_memory_is_constant_with_a_slow_reader() -> None:
    """200 MB. The reader starts once the relays accept no more data."""
    piece = os.urandom(MEGABYTE)
    sent, received = hashlib.sha256(), hashlib.sha256()
    is_stalled = threading.Event()
    stalled_at: list[int] = []
    members = {f"web{number}": f"127.0.0.1:{port}" for number, port in enumerate(free_ports(2), start=1)}

    def serve(listener: socket.socket) -> None:
        connection, _ = listener.accept()
        with connection:
            connection.sendall(b"ready")
            connection.settimeout(1.0)
            count = 0
            while count < 200 * MEGABYTE:
                left = memoryview(piece)[count % MEGABYTE :]
                try:
                    taken = connection.send(left)
                except TimeoutError:
                    stalled_at.append(count)
                    is_stalled.set()
                    continue
                sent.update(left[:taken])
                count += taken
            is_stalled.set()

    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        RelayProcess("web1", members, 1) as asking,
        RelayProcess("web2", members, listener.getsockname()[1]) as answering,
    ):
        server = threading.Thread(target=serve, args=(listener,))
        server.start()
        for relay in (asking, answering):
            relay.tell("holder", "web2")
        with socket.create_connection(asking.addresses["web2"]) as connection:
            assert connection.recv(5, socket.MSG_WAITALL) == b"ready"
            before = [peak_memory(relay.pid) for relay in (asking, answering)]
            is_stalled.wait()
            while chunk := connection.recv(MEGABYTE):
                received.update(chunk)
        server.join()
        after = [peak_memory(relay.pid) for relay in (asking, answering)]
    assert received.digest() == sent.digest()
    assert stalled_at
    assert stalled_at[0] < 100 * MEGABYTE
    assert all(late - early < 16 * MEGABYTE for early, late in zip(before, after, strict=True)), (before, after)


def peak_memory(pid: int) -> int:
    """Return the peak memory of a process in bytes."""
    (line,) = (line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith("VmHWM:"))
    return int(line.split()[1]) * 1024


# Authentication.


async def is_let_in(found: Relays, context: ssl.SSLContext) -> bool:
    """Return True if web2's relay accepts a connection with this context."""
    try:
        reader, writer = await asyncio.open_connection(*found.address, ssl=context, server_hostname="")
    except ssl.SSLError:
        return False
    try:
        writer.write(b"hello")
        return await reader.read(5) == b"hello"
    except OSError:
        return False
    finally:
        writer.transport.abort()


def connecting(name: str, secret: str = SECRET, protocol: str = REPLICATION) -> ssl.SSLContext:
    """Return the TLS context with which a node connects. The caller may change it."""
    identity = issue(name, (secret,))
    return replace(identity, key_and_certificate=Authority(secret).issue(name)).client_context(protocol)


def strangers() -> dict[str, ssl.SSLContext]:
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusting.check_hostname = False
    trusting.verify_mode = ssl.CERT_NONE
    trusting.set_alpn_protocols([REPLICATION])
    foreign = connecting("web1", OTHER_SECRET)
    foreign.verify_mode = ssl.CERT_NONE
    return {
        "no certificate": trusting,
        "of another cluster": foreign,
        "not in NODES": connecting("web3"),
        "this node's own name": connecting("web2"),
        "another protocol": connecting("web1", protocol="litefs-django-relay/0"),
    }


@pytest.mark.parametrize("who", strangers())
async def test_strangers_are_refused(who: str) -> None:
    reached: list[object] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        reached.append(writer)
        await echo(reader, writer)

    async with relays(serve) as found:
        assert not await is_let_in(found, strangers()[who])
        assert reached == []
        assert await is_let_in(found, connecting("web1"))


@pytest.mark.parametrize(
    "validity",
    [
        (datetime(2000, 1, 1, tzinfo=UTC), datetime(2001, 1, 1, tzinfo=UTC)),
        (datetime(9000, 1, 1, tzinfo=UTC), datetime(9001, 1, 1, tzinfo=UTC)),
    ],
)
async def test_certificate_outside_its_validity_is_refused(validity: tuple[datetime, datetime]) -> None:
    async with relays(echo) as found:
        identity = replace(issue("web1", (SECRET,)), key_and_certificate=Authority(SECRET, validity).issue("web1"))
        assert not await is_let_in(found, identity.client_context(REPLICATION))


async def test_address_of_another_node_is_refused(caplog: pytest.LogCaptureFixture) -> None:
    async with relays(echo) as found:
        impostor = issue("web3", (SECRET,)).server_context()
        server = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0, ssl=impostor)
        async with server:
            found.asking._endpoints["web2"] = server.sockets[0].getsockname()
            assert not await is_served(found)
    assert "Cannot reach web2: connected to web3 instead" in caplog.messages


async def test_nodes_with_different_secrets_do_not_connect(caplog: pytest.LogCaptureFixture) -> None:
    async with relays(echo, secrets=([SECRET], [OTHER_SECRET])) as found:
        assert not await is_served(found)
    assert any("Cannot reach web2" in message and "access denied" in message for message in caplog.messages)


@pytest.mark.parametrize(
    "secrets",
    [
        ([SECRET, OTHER_SECRET], [SECRET]),
        ([SECRET, OTHER_SECRET], [OTHER_SECRET, SECRET]),
        ([OTHER_SECRET], [OTHER_SECRET, SECRET]),
    ],
)
async def test_secrets_are_rotated_node_by_node(secrets: tuple[list[str], list[str]]) -> None:
    """The first secret signs, each is accepted, in both directions."""
    for one, other in (secrets, secrets[::-1]):
        async with relays(echo, secrets=(one, other)) as found:
            assert await is_served(found)


async def test_plain_http_is_refused(caplog: pytest.LogCaptureFixture) -> None:
    async with relays(echo) as found:
        reader, writer = await found.connect(found.address)
        writer.write(b"GET / HTTP/1.1\r\n\r\n")
        assert b"HTTP" not in await ended(reader)
    (message,) = caplog.messages
    assert message.startswith("Refused a connection from 127.0.0.1. SECRET")


def first_message() -> bytes:
    """Return the first message of a node."""
    sent = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        connecting("web1").wrap_bio(ssl.MemoryBIO(), sent).do_handshake()
    return sent.read()


@pytest.mark.parametrize("sent", [b"", first_message()], ids=["port scan", "node that ends"])
async def test_closed_connection_is_no_warning(sent: bytes, caplog: pytest.LogCaptureFixture) -> None:
    async with relays(echo) as found:
        reader, writer = await found.connect(found.address)
        writer.write(sent)
        writer.write_eof()
        await ended(reader)
    assert caplog.messages == []


async def test_slow_handshake_is_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay_module, "HANDSHAKE", 0.2)
    async with relays(echo) as found:
        reader, writer = await found.connect(found.address)
        writer.write(b"\x16\x03\x01")
        assert await ended(reader) == b""


async def test_oldest_of_many_handshakes_is_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise hanging connections could lock a node out."""
    monkeypatch.setattr(relay_module, "HANDSHAKE", 1000.0)
    async with relays(echo) as found:
        hanging = [await found.connect(found.address) for _ in range(relay_module.MAX_UNVERIFIED + 3)]
        for reader, _ in hanging[:3]:
            assert await ended(reader) == b""
        assert await is_served(found)
        assert len(found.answering._unverified) == relay_module.MAX_UNVERIFIED - 1
        with ExitStack() as stack:
            for _ in range(50):  # the relay accepts them all before one of its tasks can end
                stack.enter_context(socket.create_connection(found.address))
            for reader, _ in hanging[3:50]:
                assert await ended(reader) == b""


async def test_warnings_are_rate_limited(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, relay_module.__name__)
    async with relays(echo) as found:
        for _ in range(20):
            reader, writer = await found.connect(found.address)
            writer.write(b"nonsense")
            await ended(reader)
    assert len(caplog.messages) == 1


async def test_close_ends_streams_and_listeners() -> None:
    async with relays(echo) as found:
        reader, writer = await found.connect()
        writer.write(b"hello")
        assert await reader.readexactly(5) == b"hello"
        await found.asking.close()
        assert await ended(reader) == b""
        with pytest.raises(ConnectionError):
            await found.connect()


async def test_port_in_use_is_an_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        members = {"web1": f"127.0.0.1:{port}"}
        identity = issue("web1", (SECRET,))
        relay = Relay(
            identity, members, litefs=("127.0.0.1", 1), control=Path("/nonexistent"), holds=bool, serve_raft=no_raft
        )
        with pytest.raises(SupervisorError, match=rf"Cannot listen on 127\.0\.0\.1 port {port} \(.*RELAY_PORT"):
            await relay.start()
