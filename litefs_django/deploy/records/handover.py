"""The jobs that hand a domain over to the machines. They run on the owner's computer, in this order.

The machines also use `prove_token`.
"""

import hashlib
import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial

from litefs_django.deploy.errors import UnsuitableProvider
from litefs_django.deploy.records import plan
from litefs_django.deploy.records.plan import Record, Verdicts, addresses_of, describe
from litefs_django.deploy.records.session import Session

_TEST_RECORDS = (Record("A", "192.0.2.1"), Record("A", "192.0.2.2"))  # reserved for documentation (RFC 5737)


def inspect(session: Session) -> Sequence[Record]:
    """Return the domain's records, with its CNAME. Raise UnsuitableProvider if visitors get others."""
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
    """Return True if the domain has no records of its own, and the name servers answer from a wildcard."""
    name = session.domain.name
    if session.records or name == session.domain.zone:
        return False
    return bool(session.ask_name_servers(f"{secrets.token_hex(8)}.{name}").records)


def unused_name(zone: str) -> str:
    """Return a name for tests. A name below a site's domain would stop a wildcard from matching that domain."""
    return f"{secrets.token_hex(4)}.litefs-test.{zone}"


def routine_name(domain: str, zone: str) -> str:
    """Return the machines' name for `prove_token`. It is constant, so a test removes what an interrupted one left."""
    return f"{hashlib.sha256(domain.encode()).hexdigest()[:8]}.litefs-test.{zone}"


def prove(session: Session) -> None:
    """On an unused name, add two addresses and remove one, as the machines will. Then remove the other one."""
    first, second = _TEST_RECORDS
    with _cleaning_up(session):
        session.add([first, second])
        _expect(session, [first, second])
        session.remove([first])
        _expect(session, [second])
        session.remove([second])


def prove_token(session: Session, verdicts: Verdicts, spare_name: str) -> None:
    """Show that the token may write: rewrite a machine's record, or else add and remove an address of `spare_name`."""
    if session.rewrite(verdicts):
        return
    spare = session.for_name(spare_name)
    with _cleaning_up(spare):
        _remove_test_record(spare)  # that of an interrupted test
        # A provider may grant the rights to add and to remove separately.
        spare.add(_TEST_RECORDS[:1])
        _remove_test_record(spare)


def _remove_test_record(session: Session) -> None:
    # A name server also lists the addresses of a wildcard, which cannot be removed here.
    session.remove([record for record in session.records if record.address == _TEST_RECORDS[0].address])


@contextmanager
def _undoing(undo: Callable[[], None], note: str) -> Iterator[None]:
    """Call `undo` if the block fails. If that fails, too, add the note to the block's error."""
    try:
        yield
    except Exception as error:
        try:
            undo()
        except Exception:
            error.add_note(note)
        raise


def _cleaning_up(session: Session) -> AbstractContextManager[None]:
    """Remove the records of a name for tests if the block fails."""
    note = f"Remove the records of {session.domain.name}, if any are left"
    return _undoing(lambda: session.remove(session.list("A")), note)


def _expect(session: Session, records: Sequence[Record]) -> None:
    """Wait until all name servers give exactly these records. Raise UnsuitableProvider if their TTL is too long."""
    ttl = session.domain.ttl
    answers = session.wait_until(lambda answers: not answers.differences(records), describe(records))
    longest = max(record.ttl or 0 for record in answers.records)
    if longest > ttl:
        raise UnsuitableProvider(
            f"its name servers give a TTL of {longest} s instead of {ttl} s, so visitors would use a dead machine for "
            f'that long. To accept that, set LITEFS_DEPLOY["DNS_TTL"] to {longest}. Or use another provider'
        )


def adopt(session: Session, verdicts: Verdicts) -> None:
    """Give the domain the machines' addresses. Remove the old ones only once the name servers give the new ones.

    `verdicts` has at least one STEADY address. Only the records and CNAME targets that it has as FORMER are replaced.
    """
    aliases = [alias for alias in session.list("CNAME") if alias.address in verdicts]
    new = plan.additions(session.records, verdicts)
    note = "The old records could not be restored, so the domain may have no address now"
    with _undoing(partial(_unpublish, session, aliases, new), note):
        _publish(session, aliases, verdicts)
    old = plan.removals(session.records, verdicts)
    session.remove(old)
    if old and not session.domain.is_proxied:  # a certificate authority tries only one of the addresses
        session.wait_until(lambda answers: answers.anywhere.isdisjoint(addresses_of(old)), f"lost {describe(old)}")


def _publish(session: Session, aliases: Sequence[Record], verdicts: Verdicts) -> None:
    """Add the machines' addresses, in the place of a CNAME or beside the old addresses."""
    domain = session.domain
    wanted = plan.additions([], verdicts)
    for alias in aliases:  # a name with a CNAME can have no other record
        session.change(partial(domain.replace, alias), wanted[0])
    replacements = wanted[: len(aliases)]  # the session's listing does not have them yet
    session.add(plan.additions([*session.records, *replacements], verdicts))
    if not domain.is_proxied:
        session.wait_until(lambda answers: addresses_of(wanted) <= answers.everywhere, describe(wanted))


def _unpublish(session: Session, aliases: Sequence[Record], new: Sequence[Record]) -> None:
    """Undo `_publish`, however far it came, so that visitors do not write to two sites."""
    added = [record for record in session.list("A", "AAAA") if record.address in addresses_of(new)]
    if not aliases or session.list("CNAME"):  # no CNAME has to be restored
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
