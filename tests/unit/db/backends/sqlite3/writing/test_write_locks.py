"""The timeout of the writer lock beside a thread that keeps the GIL."""

import ctypes
import threading
import time
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

from litefs_django.db.backends.sqlite3.writing.write_locks import WriteLocks
from litefs_django.system.file_lock import FileLock, writer_lock_path


def test_the_time_in_which_the_process_stands_still_does_not_count(tmp_path: Path) -> None:
    database_file = Mock(alias="default", path=tmp_path / "db", settings=Mock(run_path=tmp_path))
    is_waiting, waits_again = threading.Event(), threading.Event()
    with closing(FileLock(writer_lock_path(tmp_path, "db"))) as holder, closing(WriteLocks(database_file, 60)) as locks:
        assert holder.acquire(0)
        began = time.monotonic()

        def should_give_up() -> bool:
            is_waiting.set()
            if time.monotonic() > began + 2:
                waits_again.set()
            return False

        def keep_gil_and_release() -> None:
            is_waiting.wait(5)
            ctypes.PyDLL(None).sleep(2)
            waits_again.wait(10)
            holder.release()

        thread = threading.Thread(target=keep_gil_and_release)
        thread.start()
        try:
            # One second of the timeout is left.
            locks.run_having_waited(59, locks.take_writer_lock, should_give_up)
        finally:
            thread.join()
        assert locks.has_writer_lock
