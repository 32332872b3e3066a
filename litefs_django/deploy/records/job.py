"""The process of request.py: lists a domain's records, changes them, and checks the result."""

import json
import re
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Any
from urllib.parse import quote, quote_plus

from litefs_django.deploy.errors import ProviderError, UnsuitableProvider
from litefs_django.deploy.records import handover
from litefs_django.deploy.records.files import Config
from litefs_django.deploy.records.plan import Record, Verdict, Verdicts
from litefs_django.deploy.records.request import STEP_TIMEOUT, Job, Listing
from litefs_django.deploy.records.session import PermitLost, Session, StartStep

_OWNERS_CHANGES = ("prove", "adopt", "rewrite")  # these jobs run on the owner's computer, which has no briefing
_MAX_ERROR = 300  # characters
_NOT_SECRET = re.compile(r".*(server|endpoint|entrypoint|zone_id)")  # names of options


def run(job: Job, config: Config, domain: str, verdicts: Verdicts, start_step: StartStep) -> dict[str, Any]:
    """Run the job. Return a listing or an error, as the JSON values that `request.parse_result` reads."""
    zone = config.zones.get(domain, "")
    name = handover.unused_name(zone) if job == "prove" else domain
    try:
        session = Session(config, name, zone, start_step, needs_permit=job not in _OWNERS_CHANGES)
        records = _perform(job, session, verdicts)
    except Exception as error:  # each provider of dns-lexicon has its own exceptions
        return _as_result(error, config)
    return asdict(Listing(session.domain.zone, records, session.domain.is_proxied, session.domain.replaces_at_once))


def _perform(job: Job, session: Session, verdicts: Verdicts) -> Sequence[Record]:
    """Take the steps of the job, and return the records afterwards."""
    domain = session.domain
    # Without the permit, another machine continues the job. This one only reports what it has last seen.
    with suppress(PermitLost):
        match job:
            case "inspect":
                return handover.inspect(session)
            case "prove":
                handover.prove(session)
            case "adopt":
                handover.adopt(session, verdicts)
                session.rewrite(verdicts)
            case "rewrite":
                handover.prove_token(session, verdicts, handover.unused_name(domain.zone))
            case "list":
                pass  # a new session has listed the records
            case "sync":
                session.sync(verdicts)
            case "test":
                session.sync(verdicts)
                handover.prove_token(session, verdicts, handover.routine_name(domain.name, domain.zone))
    return session.records


def _as_result(error: BaseException, config: Config) -> dict[str, Any]:
    """Describe the error in one line without secrets, for the log and the site's status."""
    text = f"{type(error).__name__}: {error}"
    retry_after = 0
    response = _find_http_response(error)
    if response is not None:
        text = f"HTTP status {response.status_code} {response.reason}: {response.text}"
        header = response.headers.get("Retry-After", "")
        if header.isdecimal():
            retry_after = int(header)
    if isinstance(error, ProviderError):  # only our own messages are known to be short and free of secrets
        text = str(error)
    else:
        words = _without_secrets(text, config).split()
        text = " ".join(words)[:_MAX_ERROR]
    text = ". ".join([text, *getattr(error, "__notes__", ())])
    text = "".join(filter(str.isprintable, text))
    return {"error": text, "retry_after": retry_after, "has_fix": isinstance(error, UnsuitableProvider)}


def _find_http_response(error: BaseException) -> Any:
    """Return the response of the library requests that has caused the error, or None."""
    for candidate in (error, error.__cause__):
        response = getattr(candidate, "response", None)
        if hasattr(response, "status_code"):
            return response
    return None


def _without_secrets(text: str, config: Config) -> str:
    """Mask the credentials. Some providers have their token in the URL, or repeat it in a response."""
    values = [value for name, value in config.options.items() if not _NOT_SECRET.fullmatch(name)]
    parts = set(values)
    for value in values:
        # A token such as ALGORITHM:NAME:SECRET may also appear in pieces.
        parts.update(re.findall(r"[^:\s]{8,}", value))
    forms: set[str] = set()
    for part in parts:
        # In the text, the secret may be escaped for a URL, for Python or for JSON.
        forms.update([part, quote(part), quote_plus(part), repr(part)[1:-1], json.dumps(part)[1:-1]])
    for form in sorted(filter(None, forms), key=len, reverse=True):  # a short form may be part of a longer one
        text = text.replace(form, "***")
    return text


def _interrupt_once(number: int, frame: object) -> None:
    """Raise an exception, so that the job undoes its changes. The next alarm ends the process."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # request.py sends it after Ctrl-C, which must not end the undo
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(STEP_TIMEOUT)
    raise ProviderError("timed out" if number == signal.SIGALRM else "interrupted")


def main() -> None:
    """Read the order from stdin, and print the result as the last line: a provider may print others."""
    order = json.load(sys.stdin)
    config = Config.parse(order["config"])
    assert config is not None
    verdicts = {address: Verdict(number) for address, number in order["verdicts"].items()}

    def start_step(extra_seconds: int) -> None:
        # Without a handler, the alarm ends the process in any call.
        signal.alarm(order["timeout"] + extra_seconds)

    # These undo their changes after a timeout or Ctrl-C. On a machine, the next job corrects a half-done change.
    if order["job"] in _OWNERS_CHANGES:
        signal.signal(signal.SIGALRM, _interrupt_once)
        signal.signal(signal.SIGTERM, _interrupt_once)
    result = run(order["job"], config, order["domain"], verdicts, start_step)
    sys.stdout.write(f"\n{json.dumps(result)}\n")


if __name__ == "__main__":
    main()
