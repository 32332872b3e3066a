"""PostgreSQL servers of Debian's package `postgresql`, on loopback or on a simulated network."""

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.machine import free_ports
from tests.support.network import Network

_PROGRAMS = Path("/usr/lib/postgresql")
_PRIMARY_HOST = 2  # the first host of a network is left to the site


@dataclass(frozen=True)
class Servers:
    database: dict[str, Any]  # the primary's entry in DATABASES
    pids: list[int]


def _find_programs() -> Path | None:
    return max(_PROGRAMS.glob("*/bin"), default=None)


def installed_version() -> str | None:
    programs = _find_programs()
    if programs is None:
        return None
    # For example "postgres (PostgreSQL) 15.14 (Debian 15.14-0+deb12u1)".
    return subprocess.check_output([programs / "postgres", "--version"], text=True).split()[2]


@contextmanager
def postgresql() -> Iterator[dict[str, Any] | None]:
    """Like `running_servers`, but yield the DATABASES entry, or None if the package is missing."""
    if _find_programs() is None:
        yield None
        return
    with running_servers(standbys=0) as servers:
        yield servers.database


@contextmanager
def running_servers(standbys: int, network: Network | None = None) -> Iterator[Servers]:
    """Run a server with the package's settings. Each commit waits for one of the `standbys`.

    With a `network`, the primary is on its second host, and the standbys are on the following ones.
    """
    programs = _find_programs()
    assert programs is not None
    ports = free_ports(1 + standbys)
    hosts = {port: host for host, port in enumerate(ports, _PRIMARY_HOST)}
    addresses = {port: network.address(host) if network else "127.0.0.1" for port, host in hosts.items()}
    as_user = {"user": "postgres", "group": "postgres", "extra_groups": []} if os.geteuid() == 0 else {}
    with tempfile.TemporaryDirectory(prefix="litefs-bench-") as directory, ExitStack() as stack:
        os.chmod(directory, 0o777)

        def run(program: str, port: int, *arguments: str) -> None:
            with ExitStack() as on_host:
                if network:
                    on_host.enter_context(network.visiting(hosts[port]))
                subprocess.run(
                    [programs / program, "-D", f"{directory}/{port}", *arguments],
                    cwd=directory,
                    stdout=subprocess.DEVNULL,
                    check=True,
                    **as_user,
                )

        def start(port: int, options: str = "") -> int:
            options += f" -p {port} -k {directory} -h {addresses[port]} -c max_connections=200"
            run("pg_ctl", port, "start", "--wait", "-o", options, "-l", f"{directory}/{port}.log")
            stack.callback(run, "pg_ctl", port, "stop", "--wait", "--mode=fast")
            return int(Path(directory, str(port), "postmaster.pid").read_text().split()[0])

        primary, *others = ports
        run("initdb", primary, "--username=postgres", "--auth=trust", "--encoding=UTF8")
        if network:
            with Path(directory, str(primary), "pg_hba.conf").open("a") as rules:
                rules.write("host all,replication all samenet trust\n")
        pids = [start(primary, "-c synchronous_standby_names='*'" if standbys else "")]
        source = ["-h", addresses[primary], "-p", str(primary), "-U", "postgres"]
        for other in others:
            run("pg_basebackup", other, *source, "-R", "-c", "fast")
            pids.append(start(other))
        database = {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": "postgres",
            "USER": "postgres",
            "HOST": addresses[primary],
            "PORT": primary,
        }
        yield Servers(database, pids)
