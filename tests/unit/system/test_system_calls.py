import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from litefs_django.cluster.peers.certificates import issue
from litefs_django.system import system_calls
from litefs_django.system.mutual_tls import API
from tests.support.machine import SECRET


def test_identity_with_a_python_for_an_older_linux(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    assert issue("web1", (SECRET,)).client_context(API).get_ca_certs()


def test_memory_file() -> None:
    descriptor = system_calls.create_memory_file("name")
    with open(descriptor, "wb", buffering=0) as file:
        file.write(b"content")
        assert Path(f"/proc/self/fd/{descriptor}").read_bytes() == b"content"
        assert not os.get_inheritable(descriptor)


def test_signal() -> None:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        descriptor = system_calls.open_process(process.pid)
        try:
            assert not os.get_inheritable(descriptor)
            system_calls.send_signal(descriptor, signal.SIGKILL)
            assert process.wait() == -signal.SIGKILL
            with pytest.raises(ProcessLookupError):
                system_calls.send_signal(descriptor, signal.SIGKILL)
        finally:
            os.close(descriptor)
