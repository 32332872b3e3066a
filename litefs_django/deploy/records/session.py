"""Changes the records of one name, and checks each change in the provider's listing and at the name servers."""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from litefs_django.deploy.errors import ProviderError
from litefs_django.deploy.records import name_servers, plan
from litefs_django.deploy.records.files import Config, may_change
from litefs_django.deploy.records.name_servers import Answers, NoAnswer
from litefs_django.deploy.records.plan import Record, Verdict, Verdicts, addresses_of
from litefs_django.deploy.records.providers import open_domain

PUBLICATION_TIMEOUT = 180.0  # seconds until the name servers must show a change
_SYNC_TIMEOUT = 30.0  # the same on the machines, where other domains wait for this job
_PAUSE = 1.0  # between two questions to the name servers
_LISTING_PAUSES = (0.0, 1.0, 4.0)  # a provider may list a change late
_GLANCE = 2  # the longest time that silent name servers delay the removal of a dead address

# Restarts the job's timeout, with these additional seconds. Each request to the provider or the name servers is a step.
StartStep = Callable[[int], object]
_NO_EXTRA_TIME = 0


class PermitLost(Exception):
    """This machine may no longer change records."""


class Session:
    """One job's access to the records of a name. With `needs_permit`, each change checks the briefing first."""

    def __init__(self, config: Config, name: str, zone: str, start_step: StartStep, *, needs_permit: bool) -> None:
        self._config = config
        self._start_step = start_step
        self._needs_permit = needs_permit
        start_step(_NO_EXTRA_TIME)
        self.domain = open_domain(config, name, zone)
        self.records = self.list("A", "AAAA")  # the provider's last listing

    def for_name(self, name: str) -> Session:
        """Return a session for another name in the same zone."""
        return Session(self._config, name, self.domain.zone, self._start_step, needs_permit=self._needs_permit)

    def list(self, *types: str) -> Sequence[Record]:
        self._start_step(_NO_EXTRA_TIME)
        return [record for type in types for record in self.domain.records(type)]

    def sync(self, verdicts: Verdicts) -> None:
        """Make the records follow the verdicts. Remove none until the name servers give an address that serves."""
        self.add(plan.additions(self.records, verdicts))
        removals = plan.removals(self.records, verdicts)

        def can_remove(answers: Answers) -> bool:
            # One server is enough: the others get the changes in the same order, or none at all.
            given = [record for record in self.records if record.address in answers.anywhere]
            # Plan again, with only the records that visitors get. That plan must remove the same ones.
            visible_removals = set(given).intersection(removals)
            return visible_removals <= set(plan.removals(given, verdicts))

        if removals and not self.domain.is_proxied:
            # The machine's firewall may block the name servers, and a dead address must still go.
            with suppress(NoAnswer):
                answers = self.ask_name_servers(timeout=_GLANCE)
                if not can_remove(answers):
                    self.wait_until(can_remove, "an address that serves", _SYNC_TIMEOUT)
        self.remove(removals)

    def rewrite(self, verdicts: Verdicts) -> bool:
        """Correct the TTL of the machines' records, and write at least one. Return False if that is impossible."""
        own = [record for record in self.records if verdicts.get(record.address, Verdict.FORMER) >= Verdict.UNSURE]
        if not (own and self.domain.can_rewrite):
            return False
        to_write = [record for record in own if record.ttl not in (None, self.domain.ttl)]
        if not to_write:
            # All TTLs are right, but only a write proves that the token works.
            one_per_type = {record.type: record for record in own}
            to_write = list(one_per_type.values())
        for record in to_write:
            self.change(self.domain.rewrite, record)
        self.records = self.list("A", "AAAA")
        return True

    def add(self, records: Sequence[Record]) -> None:
        self._apply(self.domain.add, records, are_listed=True)

    def remove(self, records: Sequence[Record]) -> None:
        self._apply(self.domain.remove, records, are_listed=False)

    def change(self, method: Callable[[Record], None], record: Record) -> None:
        """Call a method of `domain` that writes, as one step with its own timeout. Raise PermitLost."""
        if self._needs_permit and not may_change():
            raise PermitLost
        self._start_step(self.domain.change_time)
        method(record)

    def _apply(self, method: Callable[[Record], None], changes: Sequence[Record], *, are_listed: bool) -> None:
        """Make the changes, and check the listing: several providers of Lexicon return success after a refusal."""
        if not changes:
            return
        for record in changes:
            self.change(method, record)
        for pause in _LISTING_PAUSES:
            time.sleep(pause)
            self.records = self.list("A", "AAAA")
            listed = addresses_of(self.records)
            failed = [record for record in changes if (record.address in listed) != are_listed]
            if not failed:
                return
        raise ProviderError(f"the record {failed[0]} was not {'added' if are_listed else 'removed'}")

    def ask_name_servers(self, name: str = "", timeout: int = name_servers.TIMEOUT) -> Answers:
        self._start_step(timeout)
        return name_servers.ask(self.domain.zone, name or self.domain.name, timeout)

    def wait_until(self, is_right: Callable[[Answers], bool], expected: str, timeout: float | None = None) -> Answers:
        """Return the name servers' answers once they are right. Raise ProviderError after the timeout."""
        timeout = timeout or PUBLICATION_TIMEOUT
        deadline = time.monotonic() + timeout
        while True:
            try:
                answers = self.ask_name_servers()
                if is_right(answers):
                    return answers
                failure = ProviderError(f"{self.domain.name} should have {expected}, but after {timeout:g} s {answers}")
            except NoAnswer as error:
                failure = error
            if time.monotonic() > deadline:
                raise failure
            time.sleep(_PAUSE)
