"""The process of request.py: lists a domain's records, changes them, and checks the result."""

from __future__ import annotations

import json
import re
import signal
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import Any
from urllib.parse import quote, quote_plus

from litefs_django.deploy.errors import ProviderError, UnsuitableProvider
from litefs_django.deploy.records import handover
from litefs_django.deploy.records.files import Config, may_change
from litefs_django.deploy.records.plan import Record, Verdict, Verdicts
from litefs_django.deploy.records.providers import open_domain
from litefs_django.deploy.records.request import STEP_TIMEOUT, Job, Listing
from litefs_django.deploy.records.session import PermitLost, Session, StartStep

_OWNERS_CHANGES = ("prove", "adopt", "rewrite")
_MAX_ERROR = 300  # characters
_NOT_SECRET = re.compile(r".*(server|endpoint|entrypoint|zone_id)")


def run(job: Job, config: Config, name: str, verdicts: Verdicts, start_step: StartStep) -> dict[str, Any]:
    """Return the records after the job, or an error without secrets."""

    def open_session(name: str, zone: str) -> Session:
        start_step(0)
        return Session(open_domain(config, name, zone), start_step, lambda: job in _OWNERS_CHANGES or may_change())

    try:
        zone = config.zones.get(name, "")
        session = open_session(handover.unused_name(zone) if job == "prove" else name, zone)
        records = _perform(job, session, verdicts, config.ttl, open_session)
    except PermitLost:
        # Another machine continues the job. This one only reports what it has last seen.
        records = session.records
    except Exception as error:
        return _as_result(error, config)
    domain = session.domain
    return asdict(Listing(domain.zone, records, domain.is_proxied, domain.replaces_at_once))


def _perform(
    job: Job, session: Session, verdicts: Verdicts, ttl: int, open_session: Callable[[str, str], Session]
) -> Sequence[Record]:
    match job:
        case "inspect":
            return handover.inspect(session)
        case "prove":
            handover.prove(session, ttl)
        case "adopt":
            handover.adopt(session, verdicts)
            session.rewrite(verdicts, ttl)
        case "sync" | "test":
            session.sync(verdicts)
    if job in ("rewrite", "test"):
        has_written = session.rewrite(verdicts, ttl)
        if not has_written:
            zone = session.domain.zone
            name = handover.routine_name(session.domain.name, zone) if job == "test" else handover.unused_name(zone)
            handover.prove_token(open_session(name, zone))
    return session.records


def _as_result(error: BaseException, config: Config) -> dict[str, Any]:
    text = str(error) if isinstance(error, ProviderError) else f"{type(error).__name__}: {error}"
    retry_after = 0
    response = _find_http_response(error)
    if response is not None:
        text = f"HTTP status {response.status_code} {response.reason}: {response.text}"
        header = response.headers.get("Retry-After", "")
        if header.isdecimal():
            retry_after = int(header)
    if not isinstance(error, ProviderError):
        words = _without_secrets(text, config).split()
        text = " ".join(words)[:_MAX_ERROR]
    text = ". ".join([text, *getattr(error, "__notes__", ())])
    text = "".join(filter(str.isprintable, text))
    return {"error": text, "retry_after": retry_after, "has_fix": isinstance(error, UnsuitableProvider)}


def _find_http_response(error: BaseException) -> Any:
    for candidate in (error, error.__cause__):
        response = getattr(candidate, "response", None)
        if hasattr(response, "status_code"):
            return response
    return None


def _without_secrets(text: str, config: Config) -> str:
    """The site can read the error. Some providers have their token in the URL, or repeat it in a response."""
    values = [value for name, value in config.options.items() if not _NOT_SECRET.fullmatch(name)]
    parts = {part for value in values for part in (value, *re.findall(r"[^:\s]{8,}", value))}
    forms: set[str] = set()
    for part in parts:
        # In the text, the secret may be escaped for a URL, for Python or for JSON.
        forms.update([part, quote(part), quote_plus(part), repr(part)[1:-1], json.dumps(part)[1:-1]])
    for form in sorted(filter(None, forms), key=len, reverse=True):
        text = text.replace(form, "***")
    return text


def _interrupt_once(number: int, frame: object) -> None:
    """Let the job undo its changes."""
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(STEP_TIMEOUT)
    raise ProviderError("timed out")


def main() -> None:
    order = json.load(sys.stdin)
    config = Config.parse(order["config"])
    assert config is not None
    verdicts = {address: Verdict(number) for address, number in order["verdicts"].items()}
    if order["job"] in _OWNERS_CHANGES:
        signal.signal(signal.SIGALRM, _interrupt_once)
    # Without a handler, the signal ends the process in any call.
    result = run(order["job"], config, order["domain"], verdicts, lambda more: signal.alarm(order["timeout"] + more))
    sys.stdout.write(f"\n{json.dumps(result)}\n")


if __name__ == "__main__":
    main()
