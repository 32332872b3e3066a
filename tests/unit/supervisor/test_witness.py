"""The status of a witness. Real ones run in tests/cluster/run/."""

import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from litefs_django.cluster.peers.certificates import issue
from litefs_django.cluster.peers.control import ask
from litefs_django.supervisor import watch
from litefs_django.supervisor.supervisor_config import LeaseCommand, SupervisorConfig
from litefs_django.supervisor.witness import WitnessSupervisor
from litefs_django.system import unix_socket
from litefs_django.system.errors import SupervisorError
from tests.support.machine import SECRET, wait_until


def test_reports_files_that_cannot_be_restored(tmp_path: Path) -> None:
    def problems() -> list[object] | None:
        with suppress(SupervisorError):
            return list(ask(tmp_path, "status", timeout=10)["problems"])
        return None

    with unix_socket.listen(tmp_path / "lease") as listener:
        lease = LeaseCommand(command=("sleep", "60"), listener=listener.fileno(), path=tmp_path / "lease", ttl=3.0)
        SupervisorConfig(
            name="witness",
            primary=None,
            mount_path=tmp_path / "unused",
            data_path=tmp_path,
            run_path=tmp_path,
            urls={},
            identity=issue("witness", (SECRET,)),
            lease=lease,
            directory_locks=(),
            settings={},
        ).write(tmp_path / "node.json")
        command = [sys.executable, "-m", "litefs_django.supervisor", str(tmp_path / "node.json")]
        with subprocess.Popen(command, pass_fds=[listener.fileno()]) as witness:
            try:
                wait_until(lambda: problems() == [], "it is healthy")
                witness.send_signal(signal.SIGSTOP)
                (tmp_path / "lease").unlink()
                (tmp_path / "lease").mkdir()
                witness.send_signal(signal.SIGCONT)
                wait_until(lambda: "cannot be created (Is a directory)" in str(problems()), "it reports that")
            finally:
                witness.terminate()
    assert witness.returncode == 0


def test_a_failing_thread_is_a_problem_and_hides_no_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The witness is a fake: no thread of a real one keeps failing on demand."""
    monkeypatch.setattr(watch, "failing_loops", lambda: ["The thread alerts has been failing."])
    witness = MagicMock()
    witness._config.configure_mock(name="witness", data_path=tmp_path)
    witness._disk.problem = None
    status = WitnessSupervisor._status(witness, {}, print)
    assert [problem["id"] for problem in status["problems"]] == ["node-fault"]
    assert status["free_space"] is not None
