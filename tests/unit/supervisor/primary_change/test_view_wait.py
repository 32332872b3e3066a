"""For which work a planned change waits, and which requests it holds back meanwhile. The clock is a fake."""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.forwarding.wire import holds
from litefs_django.ipc import unfinished_requests, unfinished_tasks
from litefs_django.ipc.unfinished_requests import Kind, RunningRequest
from litefs_django.supervisor.primary_change import view_wait
from litefs_django.supervisor.primary_change.switchover import SwitchoverTimeouts
from litefs_django.supervisor.primary_change.view_wait import GRACE, HOLD, ViewWait

SLOW_VIEW, OTHER_VIEW = 1, 2


class Node(ExitStack):
    def __init__(self, run_path: Path) -> None:
        super().__init__()
        self.run_path, self.now = run_path, 1000.0
        unfinished_requests.create_file(run_path)
        self.wait = self.enter_context(closing(ViewWait(run_path)))

    def start(self, kind: Kind, view: int | None = SLOW_VIEW) -> ExitStack:
        running = self.enter_context(ExitStack())
        running.enter_context(closing(request := RunningRequest(self.run_path, view)))
        request.count_as(kind)
        self.now += 0.01
        return running

    def may_start(self, view: int, kind: Kind = Kind.WRITE) -> bool:
        with closing(RunningRequest(self.run_path, view)) as request:
            return not request.is_held_back(kind) and not request.is_view_held_back()


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    with Node(tmp_path) as node:
        for module in (view_wait, unfinished_requests):
            monkeypatch.setattr(module, "time", Mock(monotonic=lambda: node.now))
        yield node


@pytest.mark.parametrize(
    ("kind", "view"),
    [(Kind.PAGE, None), (Kind.WRITE, None), *((kind, SLOW_VIEW) for kind in (Kind.WRITE, Kind.RESPONSE, Kind.THREAD))],
)
def test_the_site_serves_as_usual_until_earlier_work_ends(node: Node, kind: Kind, view: int | None) -> None:
    with node.start(kind, view):
        assert node.wait.find_earlier()
        node.now += 5
        node.start(kind)
        assert node.wait.find_earlier()
        assert node.may_start(SLOW_VIEW)
    assert not node.wait.find_earlier()


def test_slow_work_holds_back_only_its_view(node: Node) -> None:
    node.wait.find_earlier()
    with node.start(Kind.THREAD):
        node.now += 2
        node.start(Kind.WRITE, OTHER_VIEW)
        assert node.wait.find_slow() == "the threads of views"
        assert [node.may_start(SLOW_VIEW), node.may_start(OTHER_VIEW)] == [False, True]
    assert not node.wait.find_slow()
    assert node.wait.find_last() == "requests that write"
    assert not any(node.may_start(OTHER_VIEW, kind) for kind in (Kind.WRITE, Kind.PAGE, Kind.SOCKET))


def test_a_view_that_is_slow_for_a_moment_does_not_wait_for_a_long_thread(node: Node) -> None:
    node.wait.find_earlier()
    with node.start(Kind.THREAD):
        with node.start(Kind.PAGE, OTHER_VIEW):
            node.now += 1.5
            assert node.wait.find_slow()
            assert not node.may_start(OTHER_VIEW)
        node.now += 2
        assert node.wait.find_slow()
        assert [node.may_start(SLOW_VIEW), node.may_start(OTHER_VIEW)] == [False, True]
        node.start(Kind.PAGE, OTHER_VIEW)
    node.now += 1.2
    assert node.wait.find_slow() == "pages"
    assert [node.may_start(SLOW_VIEW), node.may_start(OTHER_VIEW)] == [False, False]


@pytest.mark.parametrize(("kind", "view"), [(Kind.PAGE, None), (Kind.RESPONSE, SLOW_VIEW)])
def test_endless_work_gets_the_time_of_a_reload_and_pauses_nothing(node: Node, kind: Kind, view: int | None) -> None:
    node.start(kind, view)
    node.now += 3600
    assert node.wait.find_earlier()
    node.now += GRACE - 1
    assert node.wait.find_earlier()
    node.now += 2
    assert [node.wait.find_earlier(), node.wait.find_slow(), node.wait.find_last()] == ["", "", ""]


@pytest.mark.parametrize(("kind", "seconds"), [(Kind.THREAD, unfinished_tasks.TIMEOUT), (Kind.FORM_STREAM, 90)])
def test_work_that_probably_saves_gets_more_time(node: Node, kind: Kind, seconds: float) -> None:
    node.start(kind)
    assert node.wait.find_earlier()
    node.now += seconds - 1
    assert node.wait.find_earlier()
    node.now += 1.5
    assert not node.wait.find_earlier()
    assert not node.wait.is_late


@pytest.mark.parametrize(("kind", "gives_up"), [(Kind.THREAD, False), (Kind.WRITE, True)])
def test_held_requests_do_not_wait_for_ever(node: Node, kind: Kind, gives_up: bool) -> None:
    node.wait.find_earlier()
    node.start(kind)
    node.now += 2
    assert node.wait.find_slow()
    node.now += HOLD + 2
    assert node.wait.is_late
    assert bool(node.wait.find_slow()) == bool(node.wait.find_last()) == gives_up
    assert HOLD + SwitchoverTimeouts().pages < holds.MAX_WAIT


def test_a_consumer_that_ignores_its_end_does_not_pause_the_site(node: Node) -> None:
    node.start(Kind.SOCKET, None)
    assert not node.wait.find_earlier()
    assert node.wait.find_sockets()
    assert node.may_start(OTHER_VIEW)
    assert node.wait.find_last()
    node.now += 2
    assert not node.wait.find_last()
    node.now += GRACE
    assert not node.wait.find_sockets()
    assert node.wait.name_unfinished()
