"""Asks a zone's name servers for the records that visitors get. No cache and no provider's API is involved."""

import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.resolver
from dns.exception import DNSException

from litefs_django.deploy.errors import ProviderError
from litefs_django.deploy.records.plan import Record, addresses_of, describe
from litefs_django.system.threads import call_for_each

TIMEOUT = 20  # seconds for all servers
_QUERY_TIMEOUT = 3.0
_FAILURES = (DNSException, OSError, EOFError)


class NoAnswer(ProviderError):
    """No name server has answered."""


@dataclass(frozen=True)
class Answers:
    """The A, AAAA and CNAME records of one name, from each name server that has answered."""

    by_server: Mapping[str, Collection[Record]]

    @property
    def records(self) -> set[Record]:
        return {record for records in self.by_server.values() for record in records}

    @property
    def anywhere(self) -> set[str]:
        """The addresses that at least one server gives."""
        return addresses_of(self.records)

    @property
    def everywhere(self) -> set[str]:
        """The addresses that all servers give."""
        return self.anywhere.intersection(*map(addresses_of, self.by_server.values()))

    def differences(self, records: Collection[Record]) -> set[str]:
        """Return the addresses in which any server differs from `records`."""
        return (self.anywhere - addresses_of(records)) | (addresses_of(records) - self.everywhere)

    def __str__(self) -> str:
        # Name only the first of the servers that give the same answer.
        servers = {describe(records): server for server, records in sorted(self.by_server.items(), reverse=True)}
        return "; ".join(f"{server} gives {text}" for text, server in servers.items())


def find_zone(name: str) -> str:
    return dns.resolver.zone_for_name(name, resolver=_resolver(), lifetime=10).to_text(omit_final_dot=True)


def ask(zone: str, name: str, timeout: float = TIMEOUT) -> Answers:
    """Ask all name servers of the zone at once. Skip silent ones, as resolvers do. Raise NoAnswer if none is left."""
    deadline = time.monotonic() + timeout
    try:
        delegation = _resolver().resolve(zone, "NS", lifetime=timeout)
    except _FAILURES as error:
        raise NoAnswer(f"cannot find the name servers of {zone} ({type(error).__name__})") from error
    servers = sorted(str(server).lower().rstrip(".") for server in delegation)
    results = call_for_each(servers, partial(_ask_server, name=name), deadline - time.monotonic())
    found = {server: records for server, records in results.items() if records is not None}
    if not found:
        raise NoAnswer(f"no name server of {zone} answers ({', '.join(servers)}). This network may block port 53")
    return Answers(found)


def records_in(response: dns.message.Message, name: str, *types: str) -> list[Record]:
    """Return the records of `name`. After a CNAME, a response has those of its target, too."""
    own = [rrset for rrset in response.answer if str(rrset.name).lower() == f"{name}." and rrset.rdtype.name in types]
    return [Record(rrset.rdtype.name, str(content), rrset.ttl) for rrset in own for content in rrset]


def _ask_server(server: str, name: str) -> set[Record] | None:
    """Return the records from the first address of the server that answers; None if none does."""
    for address in _addresses(server):
        with suppress(*_FAILURES):
            return {record for type in ("A", "AAAA") for record in _query(address, name, type)}
    return None


def _addresses(server: str) -> Iterator[str]:
    for type in ("A", "AAAA"):
        with suppress(*_FAILURES):
            yield from map(str, _resolver().resolve(server, type))


def _query(address: str, name: str, type: str) -> list[Record]:
    """Return the records of this type, or the CNAME. Raise one of _FAILURES without an authoritative answer."""
    query = dns.message.make_query(name, type, flags=0)  # without recursion: only the server's own data counts
    try:
        response = dns.query.udp(query, address, _QUERY_TIMEOUT, raise_on_truncation=True)
    except _FAILURES:  # a lost packet must not hide a server that has old records
        response = dns.query.tcp(query, address, _QUERY_TIMEOUT)
    if not response.flags & dns.flags.AA or response.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
        raise OSError(f"{address} is not authoritative for {name}")
    return records_in(response, name, type, "CNAME")


def _resolver() -> dns.resolver.Resolver:
    try:
        return dns.resolver.Resolver()
    except dns.resolver.NoResolverConfiguration:
        resolver = dns.resolver.Resolver(configure=False)
        resolver.nameservers = ["127.0.0.1"]  # the default of resolv.conf(5)
        return resolver
