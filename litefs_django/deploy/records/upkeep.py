"""Decides when a machine asks the provider and the name servers about a domain. Times are of the monotonic clock."""

from __future__ import annotations

import logging
import time
from collections.abc import Collection
from math import inf

from litefs_django.deploy.errors import ProviderError
from litefs_django.deploy.records import name_servers, plan
from litefs_django.deploy.records.files import Config
from litefs_django.deploy.records.plan import Record, Verdict, Verdicts, describe
from litefs_django.deploy.records.request import Job, request

logger = logging.getLogger(__name__)

_LOOK_INTERVAL = 10.0  # seconds between two questions to the name servers
_TAKEOVER = 120.0  # seconds in which a request of the former primary may still arrive
_PATIENCE = 600.0  # until a difference between the name servers and the provider is a problem
_FIRST_RETRY = 5.0
_LONGEST_QUICK_RETRY = 60.0
# These intervals between two jobs grow with the number of domains: deSEC allows 2,000 requests a day.
_SHORT_INTERVAL = 15.0
_BLIND_INTERVAL = 600.0  # if the name servers cannot show the records
_TEST_INTERVAL = 3600.0


class DomainKeeper:
    """Keeps the records of one domain. `step` and `look` each have a thread, so slow name servers delay no change."""

    def __init__(self, config: Config, domain: str) -> None:
        self.domain = domain
        self._config = config
        self._listed: Collection[Record] | None = None  # None unless this machine changes the records
        self._answers: name_servers.Answers | None = None
        self._is_proxied = False
        self._failure = ""  # the error of the last job
        self._dead: set[str] = set()  # the addresses that were down at the last step
        self._asked_at = -inf  # the end of the last successful job
        self._looked_at = -inf  # the last question to the name servers
        self._next_test = -inf
        self._retry_at = -inf
        self._limited_until = -inf  # from the provider's Retry-After
        # Each of these is the beginning of a state, or inf outside of that state.
        self._changes_since = inf  # this machine may change the records
        self._differs_since = inf  # the name servers differ from the listing
        self._fails_since = inf  # the jobs fail

    @property
    def records(self) -> Collection[Record] | None:
        """The records at the name servers, or else at the provider. None unless this machine changes them."""
        # Other threads replace both values, so each is read only once.
        listed = self._listed
        answers = self._answers
        if listed is None or answers is None:
            return listed
        return answers.records

    @property
    def unpublished(self) -> set[str]:
        """The addresses in which a name server differs from the provider's listing."""
        listed = self._listed
        answers = self._answers
        if listed is None or answers is None:
            return set()
        return answers.differences(listed)

    @property
    def error(self) -> str:
        """The problem to report, or ""."""
        if time.monotonic() - self._differs_since > _PATIENCE:
            return f"the provider lists {describe(self._listed or ())}, but {self._answers}"
        return self._failure

    def look(self) -> None:
        """Query the name servers when a check is due. While a change is pending, query them at each call."""
        now = time.monotonic()
        is_change_pending = 0 <= now - self._differs_since < _TAKEOVER
        if self._listed is None or self._is_proxied:
            self._answers = None
            self._looked_at = -inf
        elif now - self._looked_at >= _LOOK_INTERVAL or is_change_pending:
            self._looked_at = now
            try:
                self._answers = name_servers.ask(self._config.zones[self.domain], self.domain)
            except name_servers.NoAnswer:
                self._answers = None

    def step(self, verdicts: Verdicts, *, may_change: bool) -> None:
        """Run a job at the provider, if one is due."""
        now = time.monotonic()
        if may_change:
            self._changes_since = min(self._changes_since, now)
        else:
            self._changes_since = inf
            self._listed = None
            # After a failover, a slow test must not delay the removal of the dead machine.
            self._next_test = max(self._next_test, now + _TAKEOVER)
        self._differs_since = min(self._differs_since, now) if self.unpublished else inf
        dead = {address for address, verdict in verdicts.items() if may_change and verdict <= Verdict.DOWN}
        if dead - self._dead:  # the provider may have recovered during a long pause
            self._retry_at = -inf
            self._fails_since = inf
        self._dead = dead
        if now < max(self._retry_at, self._limited_until):
            return
        if job := self._due_job(verdicts, now, may_change=may_change):
            self._run(job, verdicts)

    def _due_job(self, verdicts: Verdicts, now: float, *, may_change: bool) -> Job | None:
        if not may_change:  # such a machine only checks that its token works
            is_check_due = now - self._asked_at >= self._for_all_domains(_TEST_INTERVAL)
            return "list" if self._failure or is_check_due else None
        if self._failure or now >= self._next_test:  # only a write shows that a failure to write has ended
            return "test"
        if self._listed is None or plan.additions(self._listed, verdicts) or plan.removals(self._listed, verdicts):
            return "sync"
        return "sync" if now - self._asked_at >= self._listing_interval(now) else None

    def _listing_interval(self, now: float) -> float:
        """Return the seconds between two listings. None is needed while the name servers show the expected records."""
        if self._answers is None:
            return self._for_all_domains(_SHORT_INTERVAL if now - self._changes_since < _TAKEOVER else _BLIND_INTERVAL)
        if self.unpublished:  # doubles while the difference lasts
            return max(self._for_all_domains(_SHORT_INTERVAL), self._asked_at - self._differs_since)
        return inf

    def _for_all_domains(self, interval: float) -> float:
        return interval * len(self._config.zones)

    def _run(self, job: Job, verdicts: Verdicts) -> None:
        try:
            listing = request(job, self._config, self.domain, verdicts)
        except ProviderError as error:
            self._postpone(error)
            return
        if job != "list":
            if set(listing.records) != self._listed:
                logger.info("%s has %s", self.domain, describe(listing.records))
            # This comes first, because `look` begins to ask the name servers as soon as there is a listing.
            self._is_proxied = listing.is_proxied
            self._listed = set(listing.records)
        self._asked_at = time.monotonic()
        self._failure = ""
        self._fails_since = inf
        if job == "test":
            # The domains take turns, so that the token is tested each hour.
            period = self._for_all_domains(_TEST_INTERVAL)
            offset = list(self._config.zones).index(self.domain) * _TEST_INTERVAL
            since_last_turn = (self._asked_at - offset) % period
            self._next_test = self._asked_at + period - since_last_turn

    def _postpone(self, error: ProviderError) -> None:
        """Double the pause up to a minute. After a longer failure, pause for a part of its duration."""
        if str(error) != self._failure:
            logger.error("cannot read or change the records of %s: %s", self.domain, error)
        now = time.monotonic()
        self._failure = str(error)
        self._listed = None
        self._fails_since = min(self._fails_since, now)
        duration = now - self._fails_since
        long_pause = self._for_all_domains(min(duration / 10, _TEST_INTERVAL))
        quick_pause = min(duration + _FIRST_RETRY, _LONGEST_QUICK_RETRY)
        self._retry_at = now + max(quick_pause, long_pause)
        self._limited_until = now + min(error.retry_after, _TEST_INTERVAL)
