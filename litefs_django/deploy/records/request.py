"""Runs one job at the DNS provider in a process of its own, because Lexicon sets no timeouts."""

import json
import signal
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal

from litefs_django.deploy.errors import ProviderError, UnsuitableProvider
from litefs_django.deploy.records.files import Config
from litefs_django.deploy.records.plan import Record, Verdicts
from litefs_django.system.json_records import from_json

# job._perform has the steps of each. Only a deploy runs the first four, and only a machine the last two.
Job = Literal["inspect", "prove", "adopt", "rewrite", "list", "sync", "test"]
STEP_TIMEOUT = 20  # seconds


@dataclass(frozen=True)
class Listing:
    """The records of a domain after a job."""

    zone: str
    records: Sequence[Record]
    is_proxied: bool = False
    replaces_at_once: bool = False  # True if the domain keeps an address while its CNAME is replaced


def request(job: Job, config: Config, domain: str, verdicts: Verdicts | None = None) -> Listing:
    """Run the job, and return the domain's records. Raise ProviderError, whose message contains no secret."""
    order = {"job": job, "config": config.as_text(), "domain": domain, "verdicts": verdicts or {}}
    command = [sys.executable, "-P", "-m", "litefs_django.deploy.records.job"]
    # A provider may print its token. Ctrl-C must not end the job between a removal and an addition.
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True
    ) as child:
        try:
            output = child.communicate(json.dumps(order | {"timeout": STEP_TIMEOUT}).encode())[0]
        except KeyboardInterrupt as interrupt:
            child.terminate()  # the job undoes its changes, while the deploy still has its locks
            output = child.communicate()[0]
            try:
                _parse_output(child.returncode, output)
            except ProviderError as error:
                interrupt.add_note(str(error))  # the undo may have failed
            raise
    return _parse_output(child.returncode, output)


def _parse_output(exit_code: int, output: bytes) -> Listing:
    if exit_code == -signal.SIGALRM:
        raise ProviderError("timed out")
    if exit_code:
        raise ProviderError(f"exit code {exit_code}")
    return parse_result(json.loads(output.splitlines()[-1]))


def parse_result(result: dict[str, Any]) -> Listing:
    """Return the listing in a result of `job.run`, or raise its error."""
    if "error" in result:
        error_class = UnsuitableProvider if result["has_fix"] else ProviderError
        raise error_class(result["error"], result["retry_after"])
    return from_json(Listing, result)
