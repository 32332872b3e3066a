"""litefs-site-dns.service, which runs on each machine with data, as a user of its own."""

import signal
import time
from collections.abc import Iterator, Mapping
from functools import partial
from itertools import chain

from litefs_django.deploy.journal import log_to_journal
from litefs_django.deploy.records import plan, probes
from litefs_django.deploy.records.files import Briefing, Config, State, View, may_change
from litefs_django.deploy.records.plan import Verdict, Verdicts
from litefs_django.deploy.records.upkeep import DomainKeeper
from litefs_django.deploy.this_site import here
from litefs_django.health.rules import Problem, Rule
from litefs_django.system.threads import Loop, failing_loops

_TICK = 1.0  # seconds
_STATE_LIFETIME = 10
_HANG_TIMEOUT = 10  # of the main loop
_BLIND_TIME = 120.0  # without a page from any address, until that is a problem


class Service:
    """Judges the machines' addresses, keeps the records of each domain, and publishes its state for the node.

    Only the main thread writes this object's fields, in `judge`. The thread of `keep_records` reads `_verdicts`.
    """

    def __init__(self, config: Config) -> None:
        self._config = config
        self._prober = probes.Prober(config.zones, chain.from_iterable(config.machines.values()))
        self._keepers = [DomainKeeper(config, domain) for domain in config.zones]
        self._verdicts: dict[str, Verdicts] = {}  # those that the records follow, by domain; empty until `judge`
        self._served_at = dict.fromkeys(config.zones, time.monotonic())  # _BLIND_TIME counts from here

    def run(self) -> None:
        """Start the threads, and publish the state once a second, forever."""
        for address in self._prober.addresses:
            Loop(f"visit-{address}", partial(self._prober.visit, address), probes.INTERVAL).start().wake()
        Loop("provider", self.keep_records, _TICK).start()
        for keeper in self._keepers:
            Loop(f"name-servers-{keeper.domain}", keeper.look, _TICK).start()
        while True:
            # The other machines must not go on using an old view. So if this loop hangs, the alarm ends the
            # process, and systemd restarts it.
            signal.alarm(_HANG_TIMEOUT)
            self.judge().write_to(here.DNS_STATE)
            time.sleep(_TICK)

    def keep_records(self) -> None:
        for keeper in self._keepers:
            verdicts = self._verdicts.get(keeper.domain)
            if verdicts is not None:
                keeper.step(verdicts, may_change=may_change())

    def judge(self) -> State:
        """Update the verdicts, and return the state to publish."""
        view = self._prober.judge()
        briefing = Briefing.read_from(here.DNS_BRIEFING)
        views = dict(briefing.views) if briefing else {}
        views[self._config.node] = view
        combined = {domain: self._update_verdicts(domain, views) for domain in self._config.zones}
        listed = {}
        unsettled: set[str] = set()
        for keeper in self._keepers:
            # Other threads change the records, so they are read only once.
            records = keeper.records
            if records is not None:
                listed[keeper.domain] = sorted(records, key=str)
                unsettled.update(plan.unsettled(records, self._verdicts[keeper.domain]))
            unsettled.update(keeper.unpublished)
        return State(
            expires=time.monotonic() + _STATE_LIFETIME,
            view=view,
            addresses=self._prober.addresses,
            problems=[*self._problems(), *self._down_addresses(combined)],
            records=listed,
            unsettled=sorted(unsettled),
        )

    def _update_verdicts(self, domain: str, views: Mapping[str, View]) -> Verdicts:
        """Store the verdicts for the domain's records. Return those for problems, in which no tie is broken."""
        config = self._config
        votes = {}
        for name, view in views.items():
            votes[name] = {address: Verdict(number) for address, number in view.get(domain, {}).items()}
        combined = plan.combine(config.machines, votes)
        former = dict.fromkeys(config.former, Verdict.FORMER)
        self._verdicts[domain] = former | plan.break_tie(combined, votes, config.node)
        # If no machine has a vote for the domain, only the one that changes the records reports that.
        if any(votes.values()) or not may_change():
            self._served_at[domain] = time.monotonic()
        return combined

    def _problems(self) -> Iterator[Problem]:
        config = self._config
        node = config.node
        for text in failing_loops():
            yield Rule.DNS_FAILS.problem(text, node, "Read `litefs_deploy logs`.")
        keeper = next((keeper for keeper in self._keepers if keeper.error), None)
        if keeper:
            message = f"Cannot read or change the records of {keeper.domain} at {config.provider}: {keeper.error}"
            yield Rule.DNS_FAILS.problem(f"{message.rstrip('.')}.", node)
        domains = [name for name, last in self._served_at.items() if time.monotonic() - last > _BLIND_TIME]
        if domains:
            message = f"No machine gets /litefs/serving of {', '.join(domains)} from any address, so no record changes."
            yield Rule.DNS_FAILS.problem(message, node, "Check the certificates, port 443, and your own templates.")

    def _down_addresses(self, combined: Mapping[str, Verdicts]) -> Iterator[Problem]:
        node = self._config.node
        for address in self._config.machines[node]:
            domains = [name for name, verdicts in combined.items() if verdicts[address] is Verdict.DOWN]
            if domains:
                yield Rule.ADDRESS_DOWN.problem(f"{address} does not serve {', '.join(domains)} to visitors.", node)


def main() -> None:
    log_to_journal("dns")
    config = Config.parse(here.DNS_CONFIG.read_bytes())
    if config is None:
        raise SystemExit(f"{here.DNS_CONFIG} is damaged. Run litefs_deploy.")
    Service(config).run()


if __name__ == "__main__":
    main()
