"""A PostgreSQL server of Debian's package `postgresql`, on loopback."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.support.machine import free_ports

_PROGRAMS = Path("/usr/lib/postgresql")


@contextmanager
def postgresql(standbys: int = 0) -> Iterator[dict[str, Any] | None]:
    """Run a server with the package's settings. Yield its DATABASES entry, or None if the package is missing.

    Each commit waits for one of the `standbys`.
    """
    found = sorted(_PROGRAMS.glob("*/bin"))
    if not found:
        yield None
        return
    port, *other_ports = free_ports(1 + standbys)
    as_user = {"user": "postgres", "group": "postgres", "extra_groups": []} if os.geteuid() == 0 else {}
    with tempfile.TemporaryDirectory(prefix="litefs-bench-") as directory, ExitStack() as stack:
        os.chmod(directory, 0o777)

        def run(program: str, number: int, *arguments: str) -> None:
            subprocess.run(
                [found[-1] / program, "-D", f"{directory}/{number}", *arguments],
                cwd=directory,
                stdout=subprocess.DEVNULL,
                check=True,
                **as_user,  # type: ignore[call-overload]
            )

        def start(number: int, options: str = "") -> None:
            options += f" -p {number} -k {directory} -h 127.0.0.1 -c max_connections=200"
            run("pg_ctl", number, "start", "--wait", "-o", options, "-l", f"{directory}/{number}.log")
            stack.callback(run, "pg_ctl", number, "stop", "--wait", "--mode=fast")

        run("initdb", port, "--username=postgres", "--auth=trust", "--encoding=UTF8")
        start(port, "-c synchronous_standby_names='*'" if standbys else "")
        for other in other_ports:
            run("pg_basebackup", other, "-h", "127.0.0.1", "-p", str(port), "-U", "postgres", "-R", "-c", "fast")
            start(other)
        yield {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": "postgres",
            "USER": "postgres",
            "HOST": "127.0.0.1",
            "PORT": port,
        }
