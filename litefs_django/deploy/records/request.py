"""Runs one job at the DNS provider in a process of its own, because Lexicon sets no timeouts."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from litefs_django.deploy.errors import ProviderError
from litefs_django.deploy.records.files import Config
from litefs_django.deploy.records.plan import Record, Verdicts

# "inspect" also lists a CNAME, and "adopt" replaces one. "test" is "sync" with at least one write.
Job = Literal["list", "inspect", "adopt", "sync", "test"]
STEP_TIMEOUT = 20  # seconds


@dataclass(frozen=True)
class Listing:
    """The records of a domain after a job."""

    zone: str
    records: Sequence[Record]
    other_name_servers: Sequence[str] = ()  # of a zone that does not seem to use this provider


def request(job: Job, config: Config, domain: str, verdicts: Verdicts | None = None) -> Listing:
    """Raise ProviderError, whose message contains no secret."""
    order = {"job": job, "config": config.as_text(), "domain": domain, "verdicts": verdicts or {}}
    command, pipe = [sys.executable, "-P", "-m", "litefs_django.deploy.records.job"], subprocess.PIPE
    # A provider may print its token. Ctrl-C must not end the job between a removal and an addition.
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, start_new_session=True) as child:
        output = child.communicate(json.dumps(order | {"timeout": STEP_TIMEOUT}).encode())[0]
    if code := child.returncode:
        raise ProviderError(f"no answer within {STEP_TIMEOUT} s" if code == -signal.SIGALRM else f"exit code {code}")
    result = json.loads(output.splitlines()[-1])
    if "error" in result:
        raise ProviderError(result["error"], result["retry_after"])
    return Listing(result["zone"], [Record(**each) for each in result["records"]], result["other_name_servers"])
