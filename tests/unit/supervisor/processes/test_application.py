"""The process that repeats the writes which a site has skipped on a replica."""

from pathlib import Path
from unittest.mock import Mock

from litefs_django.ipc import skipped_writes
from litefs_django.supervisor.processes.application import ApplicationProcess


def test_skipped_writes_are_repeated_once_on_the_primary(tmp_path: Path) -> None:
    children, litefs = Mock(), Mock()
    application = ApplicationProcess(Mock(run_path=tmp_path, reload=("reload",)), children, litefs)
    application.child = Mock()
    application.child.name = "app"

    def count_loads(*, is_primary: bool = True, is_loading: bool = False, is_stopping: bool = False) -> int:
        litefs.mount_report.is_primary = is_primary
        children.start.return_value.is_running = is_loading
        application.repeat_skipped_writes(is_stopping=is_stopping)
        return int(children.start.call_count)

    assert count_loads() == 0
    skipped_writes.note(tmp_path)
    assert [count_loads(is_primary=False), count_loads(is_stopping=True), count_loads(), count_loads()] == [0, 0, 1, 1]
    skipped_writes.note(tmp_path)  # the node has lost its role during the load
    assert [count_loads(is_loading=True), count_loads()] == [1, 2]
