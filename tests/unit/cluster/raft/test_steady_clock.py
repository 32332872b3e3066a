"""Timers on a node whose clock jumps or runs fast. With real nodes: tests/faults/test_clock.py."""

import asyncio
import inspect

import pytest
from pysyncobj import syncobj

from litefs_django.cluster.raft.links.connections import Message, MessageReader
from litefs_django.cluster.raft.pysyncobj_adapter import replicated_log
from litefs_django.cluster.raft.steady_clock import MAX_STEP, SteadyClock
from litefs_django.system.event_loop import Reader
from tests.unit.cluster.raft.rules.test_state import TTL, TimedState, acquire


def test_jumps_count_as_one_step() -> None:
    readings = iter([10.0, 10.125, 3600.0, 3600.125, 5.0, 5.125])
    clock = SteadyClock(lambda: next(readings))
    expected = [0.125, 0.125 + MAX_STEP, 0.25 + MAX_STEP, 0.25 + MAX_STEP, 0.375 + MAX_STEP]
    assert [clock.read() - 10 for _ in expected] == pytest.approx(expected)


def test_pysyncobj_uses_the_steady_clock() -> None:
    assert "monotonicTime() - self.__conf.leaderFallbackTimeout" in inspect.getsource(syncobj)
    assert syncobj.monotonicTime is vars(replicated_log)["steady_time"]


@pytest.mark.parametrize(
    ("at", "left", "expires_at"),
    [
        pytest.param(1.0, TTL - 1.0, TTL + 0.3, id="same rate"),
        pytest.param(3.0, 2.0, 5.0, id="fast clock"),
        pytest.param(3.0, 3600.0, 3.0 + TTL, id="at most TTL"),
        pytest.param(3.29, 0.0, TTL + 0.3, id="deadline over"),
    ],
)
def test_lease_does_not_expire_before_the_holder_s_deadline(at: float, left: float, expires_at: float) -> None:
    node = TimedState()
    node.apply(acquire(), 0.0)
    node.timer.postpone(node.state, at, left)
    assert node.expire_command(expires_at - 0.01) is None
    assert node.expire_command(expires_at + 0.01) is not None


def test_connection_survives_a_jump(monkeypatch: pytest.MonkeyPatch) -> None:
    messages: list[Message] = []

    async def read() -> None:
        loop = asyncio.get_running_loop()
        time = loop.time
        reader = Reader()
        reading = asyncio.create_task(MessageReader(reader, messages.append, reader.feed_eof).run())
        await asyncio.sleep(0)
        monkeypatch.setattr(loop, "time", lambda: time() + 3600)
        for _ in range(5):  # the loop handles the timeout
            await asyncio.sleep(0)
        reader.feed_data(b'\0\0\0\x0d{"type": "a"}')
        await reading

    asyncio.run(read())
    assert messages == [{"type": "a"}]
