"""Decides when a machine asks the provider and the name servers about a domain.

Times are those of the monotonic clock. The time -inf means "long ago", so that a first request is due at once.
"""

import logging
import time
from collections.abc import Collection
from math import inf

from litefs_django.deploy.errors import ProviderError
from litefs_django.deploy.records import name_servers, plan
from litefs_django.deploy.records.files import Config
from litefs_django.deploy.records.plan import Record, Verdict, Verdicts, describe
from litefs_django.deploy.records.request import Job, Listing, request

logger = logging.getLogger(__name__)

# Seconds.
_LOOK_INTERVAL = 10.0  # between two questions to the name servers
_EAGER_TIME = 120.0  # after the name servers have begun to differ, in which they are asked at each tick
_PROPAGATION_TIMEOUT = 600.0  # until a difference between the name servers and the provider is a problem
_TAKEOVER = 120.0  # after a change of the primary, in which a request of the former one may still arrive
_FIRST_RETRY = 5.0
_LONGEST_QUICK_RETRY = 60.0
_LONGEST_RETRY_AFTER = 3600.0  # a provider's Retry-After is cut to this
# These intervals between two jobs are multiplied by the number of domains: deSEC allows 2,000 requests a day.
_SHORT_INTERVAL = 15.0
_BLIND_INTERVAL = 600.0  # if the name servers cannot show the records
_TEST_INTERVAL = 3600.0
_LONGEST_SLOW_RETRY = 3600.0

_SLOW_RETRY_DIVISOR = 10  # the pause is this part of the time for which the provider has been failing


class _Backoff:
    """The failures of a domain's jobs since the last success, and the pause before the next job."""

    def __init__(self, domain_count: int) -> None:
        self.error = ""  # of the last job
        self._domain_count = domain_count
        self._fails_since: float | None = None
        self._retry_at = -inf
        self._limited_until = -inf  # from the provider's Retry-After

    def is_pausing(self, now: float) -> bool:
        return now < max(self._retry_at, self._limited_until)

    def record_success(self) -> None:
        self.error = ""
        self._fails_since = None

    def record_failure(self, error: ProviderError, now: float) -> None:
        """Double the pause up to a minute. After a longer failure, pause for a part of its duration."""
        self.error = str(error)
        if self._fails_since is None:
            self._fails_since = now
        duration = now - self._fails_since
        # The duration is the sum of the earlier pauses, so this gives 5, 10, 20, 40 and 60 s.
        quick_pause = min(duration + _FIRST_RETRY, _LONGEST_QUICK_RETRY)
        slow_pause = min(duration / _SLOW_RETRY_DIVISOR, _LONGEST_SLOW_RETRY) * self._domain_count
        self._retry_at = now + max(quick_pause, slow_pause)
        self._limited_until = now + min(error.retry_after, _LONGEST_RETRY_AFTER)

    def start_over(self) -> None:
        """End the pause, and begin again with short ones. The provider's Retry-After still applies."""
        self._retry_at = -inf
        self._fails_since = None


class DomainKeeper:
    """Keeps the records of one domain.

    One thread calls `step`, and another calls `look`, so slow name servers delay no change. A third reads the
    properties. There is no lock: each field has one writer, which replaces the value as a whole. The other threads
    read a field into a variable before they test it.
    """

    def __init__(self, config: Config, domain: str) -> None:
        self.domain = domain
        self._config = config
        # Written by `step`.
        self._backoff = _Backoff(len(config.zones))
        self._listed: Listing | None = None  # None after a failure, and unless this machine changes the records
        self._succeeded_at = -inf  # the end of the last successful job
        self._next_test = -inf
        self._dead: set[str] = set()  # the addresses that were down at the last step
        self._in_charge_since: float | None = None  # None while this machine may not change the records
        self._differs_since: float | None = None  # None while `unpublished` is empty
        # Written by `look`.
        self._answers: name_servers.Answers | None = None  # None if the name servers cannot show the records
        self._looked_at = -inf

    @property
    def records(self) -> Collection[Record] | None:
        """The records at the name servers, or else at the provider. None unless this machine changes them."""
        listed = self._listed
        answers = self._answers
        if listed is None:
            return None
        return set(listed.records) if answers is None else answers.records

    @property
    def unpublished(self) -> set[str]:
        """The addresses in which a name server differs from the provider's listing."""
        listed = self._listed
        answers = self._answers
        if listed is None or answers is None:
            return set()
        return answers.differences(listed.records)

    @property
    def error(self) -> str:
        """The problem to report, or ""."""
        differs_since = self._differs_since
        if differs_since is None or time.monotonic() - differs_since <= _PROPAGATION_TIMEOUT:
            return self._backoff.error
        listed = self._listed
        return f"the provider lists {describe(listed.records if listed else ())}, but {self._answers}"

    def look(self) -> None:
        """Query the name servers when a check is due. While a change is pending, query them at each call."""
        listed = self._listed
        if listed is None or listed.is_proxied:
            self._answers = None
            self._looked_at = -inf
            return
        differs_since = self._differs_since
        now = time.monotonic()
        is_change_pending = differs_since is not None and now - differs_since < _EAGER_TIME
        if now - self._looked_at >= _LOOK_INTERVAL or is_change_pending:
            self._looked_at = now
            try:
                self._answers = name_servers.ask(self._config.zones[self.domain], self.domain)
            except name_servers.NoAnswer:
                self._answers = None

    def step(self, verdicts: Verdicts, *, may_change: bool) -> None:
        """Run a job at the provider, if one is due."""
        now = time.monotonic()
        self._follow_role(now, may_change=may_change)
        if not self.unpublished:
            self._differs_since = None
        elif self._differs_since is None:
            self._differs_since = now
        dead = {address for address, verdict in verdicts.items() if may_change and verdict <= Verdict.DOWN}
        if dead - self._dead:
            # A removal is urgent, and the provider may have recovered during a long pause.
            self._backoff.start_over()
        self._dead = dead
        if self._backoff.is_pausing(now):
            return
        if job := self._due_job(verdicts, now):
            self._run(job, verdicts)

    def _follow_role(self, now: float, *, may_change: bool) -> None:
        if not may_change:
            self._in_charge_since = None
            self._listed = None
            # After a failover, a slow test must not delay the removal of the dead machine.
            self._next_test = max(self._next_test, now + _TAKEOVER)
        elif self._in_charge_since is None:
            self._in_charge_since = now

    def _due_job(self, verdicts: Verdicts, now: float) -> Job | None:
        has_failed = bool(self._backoff.error)
        since_success = now - self._succeeded_at
        if self._in_charge_since is None:  # such a machine only checks that its token works
            is_check_due = since_success >= self._for_all_domains(_TEST_INTERVAL)
            return "list" if has_failed or is_check_due else None
        if has_failed or now >= self._next_test:  # only a write shows that a failure to write has ended
            return "test"
        if self._listed is None:
            return "sync"
        if plan.additions(self._listed.records, verdicts) or plan.removals(self._listed.records, verdicts):
            return "sync"
        is_taking_over = now - self._in_charge_since < _TAKEOVER
        return "sync" if since_success >= self._listing_interval(is_taking_over=is_taking_over) else None

    def _listing_interval(self, *, is_taking_over: bool) -> float:
        """Return the seconds between two listings: infinity while the name servers show the expected records."""
        if self._answers is None:
            return self._for_all_domains(_SHORT_INTERVAL if is_taking_over else _BLIND_INTERVAL)
        if not self.unpublished:
            return inf
        # Wait as long as the difference had lasted at the last listing. So the interval doubles.
        lasted = 0.0 if self._differs_since is None else self._succeeded_at - self._differs_since
        return max(self._for_all_domains(_SHORT_INTERVAL), lasted)

    def _for_all_domains(self, interval: float) -> float:
        return interval * len(self._config.zones)

    def _run(self, job: Job, verdicts: Verdicts) -> None:
        try:
            listing = request(job, self._config, self.domain, verdicts)
        except ProviderError as error:
            if str(error) != self._backoff.error:
                logger.error("cannot read or change the records of %s: %s", self.domain, error)
            self._backoff.record_failure(error, time.monotonic())
            self._listed = None
            return
        if job != "list":
            if self._listed is None or set(listing.records) != set(self._listed.records):
                logger.info("%s has %s", self.domain, describe(listing.records))
            self._listed = listing
        self._succeeded_at = time.monotonic()
        self._backoff.record_success()
        if job == "test":
            self._next_test = self._next_turn(after=self._succeeded_at)

    def _next_turn(self, *, after: float) -> float:
        """Return the time of this domain's next test. The domains take turns, so that the token is tested each hour."""
        period = self._for_all_domains(_TEST_INTERVAL)
        offset = list(self._config.zones).index(self.domain) * _TEST_INTERVAL
        since_last_turn = (after - offset) % period
        return after + period - since_last_turn
