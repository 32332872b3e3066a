"""The process of request.py: lists a domain's records, changes them, and checks the result."""

from __future__ import annotations

import json
import re
import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Any
from urllib.parse import quote, quote_plus

from litefs_django.deploy.errors import ProviderError
from litefs_django.deploy.records import plan
from litefs_django.deploy.records.files import Config, may_change
from litefs_django.deploy.records.plan import Record, Verdict, Verdicts
from litefs_django.deploy.records.providers import Domain, open_domain
from litefs_django.deploy.records.request import STEP_TIMEOUT, Job

_LISTING_PAUSES = (0.0, 1.0, 4.0)  # seconds; a provider may show a change late
_NOT_SECRET = re.compile(r".*(server|endpoint|entrypoint|zone_id)")


class _PermitLost(Exception):
    pass


class Session:
    """`before_step` runs before each request to the provider, and `is_permitted` before each change."""

    def __init__(self, domain: Domain, before_step: Callable[[], object], is_permitted: Callable[[], bool]) -> None:
        self._domain = domain
        self._before_step = before_step
        self._is_permitted = is_permitted
        self.records = self.list("A", "AAAA")

    def list(self, *types: str) -> Sequence[Record]:
        self._before_step()
        return [record for type in types for record in self._domain.records(type)]

    def sync(self, verdicts: Verdicts) -> None:
        """Remove records only after the provider has shown those that replace them."""
        self._apply(self._domain.add, plan.additions(self.records, verdicts), are_listed=True)
        self._apply(self._domain.remove, plan.removals(self.records, verdicts), are_listed=False)

    def adopt(self, verdicts: Verdicts) -> None:
        """Like `sync`, but also replace a CNAME. That has to go first, and comes back after an error."""
        aliases = [each for each in self.list("CNAME") if each.address in verdicts]
        for alias in aliases:
            self._change(self._domain.remove, alias)
        try:
            self.sync(verdicts)
        except Exception:
            with suppress(Exception):  # litefs_deploy names the CNAME
                for alias in aliases:
                    self._change(self._domain.add, alias)
            raise

    def rewrite(self, verdicts: Verdicts, ttl: int) -> None:
        """Correct the TTL of the machines' records, and write at least one of them."""
        own = [each for each in self.records if verdicts.get(each.address, Verdict.FORMER) >= Verdict.UNSURE]
        for record in [each for each in own if each.ttl not in (None, ttl)] or {it.type: it for it in own}.values():
            self._change(self._domain.rewrite, record)
        self.records = self.list("A", "AAAA")

    def _change(self, method: Callable[[Record], None], record: Record) -> None:
        if not self._is_permitted():
            raise _PermitLost
        self._before_step()
        method(record)

    def _apply(self, method: Callable[[Record], None], changes: Sequence[Record], *, are_listed: bool) -> None:
        """Several providers of Lexicon return success after a refusal, so only the listing counts."""
        if not changes:
            return
        for record in changes:
            self._change(method, record)
        for pause in _LISTING_PAUSES:
            time.sleep(pause)
            self.records = self.list("A", "AAAA")
            listed = {record.address for record in self.records}
            if not (failed := [each for each in changes if (each.address in listed) != are_listed]):
                return
        raise ProviderError(f"the record {failed[0]} was not {'added' if are_listed else 'removed'}")


def run(job: Job, config: Config, name: str, verdicts: Verdicts, before_step: Callable[[], object]) -> dict[str, Any]:
    """Return the records after the job, or an error without secrets."""
    try:
        before_step()
        domain = open_domain(config, name)
        session = Session(domain, before_step, lambda: job == "adopt" or may_change())
        with suppress(_PermitLost):
            if job == "adopt":
                session.adopt(verdicts)
            elif job in ("sync", "test"):
                session.sync(verdicts)
            if job in ("adopt", "test"):
                session.rewrite(verdicts, config.ttl)
        records = [*session.records, *(session.list("CNAME") if job == "inspect" else ())]
        others = domain.other_name_servers() if job == "inspect" else []
    except Exception as error:
        return _as_result(error, config)
    return {"zone": domain.zone, "records": [asdict(record) for record in records], "other_name_servers": others}


def _as_result(error: BaseException, config: Config) -> dict[str, Any]:
    text = str(error) if isinstance(error, ProviderError) else f"{type(error).__name__}: {error}"
    responses = (getattr(each, "response", None) for each in (error, error.__cause__))
    retry_after = 0
    if (response := next((each for each in responses if hasattr(each, "status_code")), None)) is not None:
        text = f"HTTP status {response.status_code} {response.reason}: {response.text}"
        retry_after = int(value) if (value := response.headers.get("Retry-After", "")).isdecimal() else 0
    if not isinstance(error, ProviderError):
        text = _without_secrets(text, config)
    return {"error": "".join(filter(str.isprintable, " ".join(text.split())))[:300], "retry_after": retry_after}


def _without_secrets(text: str, config: Config) -> str:
    """The site can read the error. Some providers have their token in the URL, or repeat it in a response."""
    values = [value for name, value in config.options.items() if not _NOT_SECRET.fullmatch(name)]
    parts = {part for value in values for part in (value, *re.findall(r"[^:\s]{8,}", value))}
    forms = {form for it in parts for form in (it, quote(it), quote_plus(it), repr(it)[1:-1], json.dumps(it)[1:-1])}
    for form in sorted(filter(None, forms), key=len, reverse=True):
        text = text.replace(form, "***")
    return text


def _interrupt_once(number: int, frame: object) -> None:
    """Let the job restore a CNAME."""
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(STEP_TIMEOUT)
    raise ProviderError(f"no answer within {STEP_TIMEOUT} s")


def main() -> None:
    order = json.load(sys.stdin)
    config = Config.parse(order["config"])
    assert config is not None
    verdicts = {address: Verdict(number) for address, number in order["verdicts"].items()}
    if order["job"] == "adopt":
        signal.signal(signal.SIGALRM, _interrupt_once)
    # Without a handler, the signal ends the process in any call.
    result = run(order["job"], config, order["domain"], verdicts, lambda: signal.alarm(order["timeout"]))
    sys.stdout.write(f"\n{json.dumps(result)}\n")


if __name__ == "__main__":
    main()
