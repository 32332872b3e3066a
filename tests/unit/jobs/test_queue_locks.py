import os
from pathlib import Path

import pytest
from django.core.management.base import CommandError

from litefs_django.jobs.queue_locks import locked_queues


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
@pytest.mark.parametrize(
    ("first", "second", "overlap"),
    [
        (("default", "a,b", ""), ("default", "b,a", ""), True),
        (("default", "a,b", ""), ("default", "c,b", ""), True),
        (("default", "*", ""), ("default", "a", ""), True),
        (("default", "a", ""), ("default", "*", "b"), True),
        (("default", "*", "a"), ("default", "*", "b"), True),
        (("default", "a", ""), ("default", "b", ""), False),
        (("default", "*", "a,b,a"), ("default", "b,a", ""), False),
        (("default", "*", ""), ("other", "*", ""), False),
    ],
)
def test_workers_share_no_queue(tmp_path: Path, first: tuple[str, ...], second: tuple[str, ...], overlap: bool) -> None:
    def is_refused() -> bool:
        if pid := os.fork():
            return {0: False, 1: True}[os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])]
        try:
            with locked_queues(tmp_path, *second):
                os._exit(0)
        except CommandError:
            os._exit(1)
        finally:
            os._exit(2)

    with locked_queues(tmp_path, *first):
        assert is_refused() == overlap
    assert not is_refused()
