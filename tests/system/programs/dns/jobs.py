"""Runs jobs in the test's process, and reads the result from BIND."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from litefs_django.deploy.records import job, request
from litefs_django.deploy.records.files import Config
from litefs_django.deploy.records.plan import Verdict, Verdicts
from tests.support import name_server
from tests.support.machine import wait_until
from tests.system.programs.dns.imitations import ZONE

FORMER, DOWN, _, _, STEADY = Verdict
WWW, A, B, A6, OLD = f"www.{ZONE}", "192.0.2.1", "192.0.2.2", "2001:db8::1", "198.51.100.1"
OWN = dict.fromkeys((A, B, A6), STEADY)
SECOND_SERVER = "127.0.0.2"


def run(
    name: request.Job, config: Config, domain: str = ZONE, verdicts: Verdicts | None = None
) -> dict[str, int | None]:
    """Return the TTL of each record after the job."""
    listing = request.parse_result(job.run(name, config, domain, verdicts or {}, bool))
    assert listing.zone == ZONE
    return {record.address: record.ttl for record in listing.records}


def with_token(config: Config, token: str) -> Config:
    return replace(config, options={**config.options, "auth_token": token})


def dig(*question: str, server: str = "127.0.0.1") -> set[str]:
    command = ["dig", "+short", "+tcp", "+tries=1", f"@{server}", *question]
    return set(subprocess.run(command, capture_output=True, text=True).stdout.splitlines())


@contextmanager
def bind(directory: Path, records: str, address: str = "127.0.0.1") -> Iterator[None]:
    subprocess.run(["ip", "address", "replace", f"{address}/8", "dev", "lo"], check=True)
    command = name_server.named_command(directory, ZONE, records, address, listens_on=address)
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as named:
        try:
            wait_until(lambda: dig(f"ns.{ZONE}", server=address) == {address}, "BIND answers")
            yield
        finally:
            named.kill()
