"""Redis for benchmarks of what sites use beside the database."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.machine import free_ports


def redis_problem() -> str:
    """Return why Redis cannot run here, or ""."""
    return "" if shutil.which("redis-server") else "redis-server is missing. Install Debian's package redis-server."


@contextmanager
def running_redis(directory: Path, *options: str) -> Iterator[str]:
    """Run Redis with its files in this directory. Yield its URL."""
    (port,) = free_ports(1)
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", str(directory), *options]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            yield f"redis://127.0.0.1:{port}"
        finally:
            process.terminate()
