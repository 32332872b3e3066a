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


def request(job: Job, config: Config, domain: str, verdicts: Verdicts | None = None) -> Listing:
    """Raise ProviderError, whose message contains no secret."""
    order = {"job": job, "config": config.as_text(), "domain": domain, "verdicts": verdicts or {}}
    ended = subprocess.run(
        [sys.executable, "-P", "-m", "litefs_django.deploy.records.job"],
        input=json.dumps(order | {"timeout": STEP_TIMEOUT}).encode(),
        capture_output=True,  # a provider may print its token
        check=False,
    )
    if ended.returncode:
        is_late = ended.returncode == -signal.SIGALRM
        raise ProviderError(f"no answer within {STEP_TIMEOUT} s" if is_late else f"exit code {ended.returncode}")
    result = json.loads(ended.stdout.splitlines()[-1])
    if "error" in result:
        raise ProviderError(result["error"], result["retry_after"])
    return Listing(result["zone"], [Record(**each) for each in result["records"]])
