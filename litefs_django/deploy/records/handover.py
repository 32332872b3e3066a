"""The jobs that hand a domain over to the machines. They run on the owner's computer, in this order.

The machines also use `prove_token`.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from litefs_django.deploy.errors import UnsuitableProvider
from litefs_django.deploy.records import plan
from litefs_django.deploy.records.plan import Record, Verdicts, addresses_of, describe
from litefs_django.deploy.records.session import Session

_TEST_RECORDS = (Record("A", "192.0.2.1"), Record("A", "192.0.2.2"))  # reserved for documentation (RFC 5737)


def inspect(session: Session) -> Sequence[Record]:
    """Return the domain's records, with its CNAME. Raise ProviderError if visitors get others. Change nothing."""
    domain = session.domain
    aliases = session.list("CNAME")
    answers = session.ask_name_servers()
    if aliases or domain.is_proxied:  # the name servers may give the addresses of the target, or of the proxy
        return [*session.records, *aliases]
    if answers.anywhere - addresses_of(session.records) and not _uses_wildcard(session):
        raise UnsuitableProvider(
            f"dns-lexicon lists {describe(session.records)}, but {answers}. If you have just changed the records, try "
            "again later. Replace an ALIAS record with an A record. Otherwise, the domain does not use this provider, "
            "or dns-lexicon cannot manage this name there"
        )
    if domain.name == domain.zone and not (session.records or domain.supports_bare_domain):
        raise UnsuitableProvider(
            "at some providers, dns-lexicon cannot find the records of a domain without www. To test that, create an A "
            "record for one of the machines, and deploy again"
        )
    return session.records


def _uses_wildcard(session: Session) -> bool:
    name = session.domain.name
    if session.records or name == session.domain.zone:
        return False
    return bool(session.ask_name_servers(f"{secrets.token_hex(8)}.{name}").records)


def unused_name(zone: str) -> str:
    """Return a name for `prove`. A name below a site's domain would stop a wildcard from matching that domain."""
    return f"{secrets.token_hex(4)}.litefs-test.{zone}"


def routine_name(domain: str, zone: str) -> str:
    """Return the machines' name for `prove_token`. It is constant, so a test removes what an interrupted one left."""
    return f"{hashlib.sha256(domain.encode()).hexdigest()[:8]}.litefs-test.{zone}"


def prove(session: Session, ttl: int) -> None:
    """On an unused name, add two addresses and remove one, as the machines will. Then remove the other one."""
    first, second = _TEST_RECORDS
    with _cleaning_up(session):
        session.add([first, second])
        _expect(session, [first, second], ttl)
        session.remove([first])
        _expect(session, [second], ttl)
        session.remove([second])


def prove_token(session: Session) -> None:
    """On an unused name, add an address and remove it. A provider may grant these two rights separately."""
    record = _TEST_RECORDS[0]

    def remove() -> None:
        # A name server also lists the addresses of a wildcard, which cannot be removed here.
        session.remove([each for each in session.records if each.address == record.address])

    with _cleaning_up(session):
        remove()
        session.add([record])
        remove()


@contextmanager
def _cleaning_up(session: Session) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        try:
            session.remove(session.list("A"))
        except Exception:
            error.add_note(f"Remove the records of {session.domain.name}, if any are left")
        raise


def _expect(session: Session, records: Sequence[Record], ttl: int) -> None:
    answers = session.wait_until(lambda answers: not answers.differences(records), describe(records))
    longest = max(record.ttl or 0 for record in answers.records)
    if longest > ttl:
        raise UnsuitableProvider(
            f"its name servers give a TTL of {longest} s instead of {ttl} s, so visitors would use a dead machine for "
            f'that long. To accept that, set LITEFS_DEPLOY["DNS_TTL"] to {longest}. Or use another provider'
        )


def adopt(session: Session, verdicts: Verdicts) -> None:
    """Give the domain the machines' addresses. Remove the old ones only once the name servers give the new ones."""
    aliases = [each for each in session.list("CNAME") if each.address in verdicts]
    new = plan.additions(session.records, verdicts)
    try:
        _publish(session, aliases, verdicts)
    except Exception as error:
        try:
            _undo(session, aliases, new)
        except Exception:
            error.add_note("The old records could not be restored, so the domain may have no address now")
        raise
    old = plan.removals(session.records, verdicts)
    session.remove(old)
    if old and not session.domain.is_proxied:  # a certificate authority tries only one of the addresses
        session.wait_until(lambda answers: answers.anywhere.isdisjoint(addresses_of(old)), f"lost {describe(old)}")


def _publish(session: Session, aliases: Sequence[Record], verdicts: Verdicts) -> None:
    domain = session.domain
    wanted = plan.additions([], verdicts)
    for alias in aliases:  # a name with a CNAME can have no other record
        session.change(partial(domain.replace, alias), wanted[0])
    session.add(plan.additions([*session.records, *wanted[: len(aliases)]], verdicts))
    if not domain.is_proxied:
        session.wait_until(lambda answers: addresses_of(wanted) <= answers.everywhere, describe(wanted))


def _undo(session: Session, aliases: Sequence[Record], new: Sequence[Record]) -> None:
    """Restore the records, so that visitors do not write to two sites."""
    added = [each for each in session.list("A", "AAAA") if each.address in addresses_of(new)]
    if not aliases or session.list("CNAME"):
        session.remove(added)
    elif not added:
        session.change(session.domain.add, aliases[0])
    else:
        session.remove(added[1:])
        try:
            session.change(partial(session.domain.replace, added[0]), aliases[0])
        except Exception:
            session.add(added)  # the new site is better than none
            raise
