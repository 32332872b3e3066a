"""litefs-site-dns.service, which runs on each machine with data, as a user of its own."""

from __future__ import annotations

import logging
import signal
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from functools import partial
from math import inf

from litefs_django._litefs.health.rules import Problem, Rule
from litefs_django._litefs.system.threads import Loop, failing_loops
from litefs_django.deploy import layout
from litefs_django.deploy.errors import ProviderError
from litefs_django.deploy.records import plan, probes
from litefs_django.deploy.records.files import Briefing, Config, State, may_change
from litefs_django.deploy.records.plan import Record, Verdict, Verdicts
from litefs_django.deploy.records.request import Job, request

logger = logging.getLogger(__name__)

_TICK = 1.0  # seconds
_STATE_LIFETIME = 10
_INTERVAL = 60.0  # between two listings, or _SHORT_INTERVAL for each domain if that is longer
_SHORT_INTERVAL = 15.0
_TAKEOVER = 120.0  # for so long, a request of the former primary may still arrive
_TEST_INTERVAL = 3600.0
_FIRST_RETRY = 5.0
_BLIND_TIME = 120.0  # without a page from any address, until that is a problem


class DomainKeeper:
    """Decides when to ask the provider about one domain. `records` is None unless this machine changes them."""

    def __init__(self, config: Config, domain: str) -> None:
        self.domain = domain
        self.records: Sequence[Record] | None = None
        self.error = ""
        self._config = config
        self._asked_at = self._tested_at = self._not_before = -inf
        self._changes_since = inf
        self._failures = 0

    def step(self, verdicts: Verdicts, *, may_change: bool) -> None:
        now = time.monotonic()
        self._changes_since = min(self._changes_since, now) if may_change else inf
        if not may_change:
            self.records = None
        if now >= self._not_before and (job := self._due_job(verdicts, now, may_change=may_change)):
            try:
                self._run(job, verdicts)
            except ProviderError as error:
                self._postpone(error)

    def _due_job(self, verdicts: Verdicts, now: float, *, may_change: bool) -> Job | None:
        if not may_change:
            return "list" if self.error or now - self._asked_at >= _TEST_INTERVAL else None
        if now - self._tested_at >= _TEST_INTERVAL:
            return "test"
        if self.records is None or plan.additions(self.records, verdicts) or plan.removals(self.records, verdicts):
            return "sync"
        interval = self._interval(_SHORT_INTERVAL if now - self._changes_since < _TAKEOVER else _INTERVAL)
        return "sync" if now - self._asked_at >= interval else None

    def _interval(self, least: float) -> float:
        """More domains do not cause more requests: Hetzner, for example, allows 3,600 an hour."""
        return max(least, _SHORT_INTERVAL * len(self._config.zones))

    def _run(self, job: Job, verdicts: Verdicts) -> None:
        records = request(job, self._config, self.domain, verdicts).records
        if job != "list":
            if records != self.records:
                logger.info("%s has the records: %s", self.domain, ", ".join(sorted(map(str, records))) or "none")
            self.records = records
        self._asked_at, self.error, self._failures = time.monotonic(), "", 0
        if job == "test":
            self._tested_at = self._asked_at

    def _postpone(self, error: ProviderError) -> None:
        if str(error) != self.error:
            logger.error("cannot read or change the records of %s: %s", self.domain, error)
        pause = min(_FIRST_RETRY * 2 ** min(self._failures, 10), self._interval(_INTERVAL))
        self._not_before = time.monotonic() + max(pause, min(error.retry_after, _TEST_INTERVAL))
        # Only a write shows that a failure to write has ended.
        self.records, self.error, self._failures, self._tested_at = None, str(error), self._failures + 1, -inf


class Service:
    def __init__(self, config: Config) -> None:
        self._config = config
        self._prober = probes.Prober(config.zones, (each for own in config.machines.values() for each in own))
        self._keepers = [DomainKeeper(config, domain) for domain in config.zones]
        self._combined: dict[str, Verdicts] = {}  # by domain, for problems
        self._verdicts: dict[str, Verdicts] = {}  # for the records
        self._served_at = dict.fromkeys(config.zones, time.monotonic())

    def run(self) -> None:
        for address in self._prober.addresses:
            Loop(f"visit-{address}", partial(self._prober.visit, address), probes.INTERVAL).start().wake()
        Loop("provider", self.keep_records, _TICK).start()
        while True:
            # The other machines must not go on using an old view. If this loop hangs, systemd restarts the service.
            signal.alarm(_STATE_LIFETIME)
            self.judge().write_to(layout.DNS_STATE)
            time.sleep(_TICK)

    def keep_records(self) -> None:
        for keeper in self._keepers:
            if (verdicts := self._verdicts.get(keeper.domain)) is not None:
                keeper.step(verdicts, may_change=may_change())

    def judge(self) -> State:
        config, view, briefing = self._config, self._prober.view(), Briefing.read_from(layout.DNS_BRIEFING)
        views = {**(briefing.views if briefing else {}), config.node: view}
        for domain in config.zones:
            votes = {
                name: {address: Verdict(number) for address, number in each.get(domain, {}).items()}
                for name, each in views.items()
            }
            former = dict.fromkeys(config.former, Verdict.FORMER)
            self._combined[domain] = combined = plan.combine(config.machines, votes)
            self._verdicts[domain] = former | plan.break_tie(combined, votes, config.node)
            if any(votes.values()) or not may_change():
                self._served_at[domain] = time.monotonic()
        listed = {keeper.domain: records for keeper in self._keepers if (records := keeper.records) is not None}
        return State(
            expires=time.monotonic() + _STATE_LIFETIME,
            view=view,
            addresses=self._prober.addresses,
            problems=[asdict(problem) for problem in self._problems()],
            records={domain: [asdict(each) for each in records] for domain, records in listed.items()},
            unsettled=sorted({it for name in listed for it in plan.unsettled(listed[name], self._verdicts[name])}),
        )

    def _problems(self) -> Iterator[Problem]:
        config, node = self._config, self._config.node
        for text in failing_loops():
            yield Rule.DNS_FAILS.problem(text, node, "Read `litefs_deploy --logs`.")
        if keeper := next((each for each in self._keepers if each.error), None):
            message = f"Cannot read or change the records of {keeper.domain} at {config.provider}: {keeper.error}"
            yield Rule.DNS_FAILS.problem(f"{message.rstrip('.')}.", node)
        if domains := [
            name for name, served_at in self._served_at.items() if time.monotonic() - served_at > _BLIND_TIME
        ]:
            message = f"No machine gets /litefs/serving of {', '.join(domains)} from any address, so no record changes."
            yield Rule.DNS_FAILS.problem(message, node, "Check the certificates, port 443, and your own templates.")
        for address in config.machines[node]:
            if domains := [name for name, verdicts in self._combined.items() if verdicts[address] is Verdict.DOWN]:
                yield Rule.ADDRESS_DOWN.problem(f"{address} does not serve {', '.join(domains)} to visitors.", node)


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="dns | %(message)s")
    config = Config.parse(layout.DNS_CONFIG.read_bytes())
    if config is None:
        raise SystemExit(f"{layout.DNS_CONFIG} is damaged. Run litefs_deploy.")
    Service(config).run()


if __name__ == "__main__":
    main()
