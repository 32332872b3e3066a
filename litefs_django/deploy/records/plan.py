"""Decides which records of a domain to add and to remove. Pure."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from ipaddress import ip_address


class Verdict(IntEnum):
    """The state of an address. Machines of different releases exchange the numbers."""

    FORMER = 0  # its machine was replaced or removed
    DOWN = 1  # has not served for some time
    UNSURE = 2  # has failed, but only briefly
    PASSING = 3  # serves, but not yet for long enough
    STEADY = 4  # has served for long enough to be added


Verdicts = Mapping[str, Verdict]  # by address


@dataclass(frozen=True)
class Record:
    """A DNS record of a domain."""

    type: str
    content: str  # in the provider's spelling
    ttl: int | None = None  # None if it is unknown, or has no effect on visitors

    @property
    def address(self) -> str:
        """The usual spelling of the address; the target of a CNAME."""
        try:
            return str(ip_address(self.content))
        except ValueError:
            return self.content

    def __str__(self) -> str:
        return f"{self.type} {self.address}"


def type_of(address: str) -> str:
    return "AAAA" if ":" in address else "A"


def addresses_of(records: Iterable[Record]) -> set[str]:
    return {record.address for record in records}


def describe(records: Iterable[Record]) -> str:
    return ", ".join(sorted(set(map(str, records)))) or "no records"


def combine(machines: Mapping[str, Sequence[str]], views: Mapping[str, Verdicts]) -> dict[str, Verdict]:
    """Return the best verdict of the other machines on each address. `views` has each machine's verdicts.

    A machine reaches itself even if its network is broken, so its own verdict counts only if there is no other.
    """
    combined = {}
    for name, addresses in machines.items():
        for address in addresses:
            votes = {voter: view[address] for voter, view in views.items() if address in view}
            own = votes.pop(name, Verdict.UNSURE)
            combined[address] = max(votes.values(), default=own)
    return combined


def break_tie(combined: Verdicts, views: Mapping[str, Verdicts], node: str) -> dict[str, Verdict]:
    """Use the verdicts of `node` if only two machines judge, and each finds the other down.

    If `node` is the one with the broken network, it cannot reach the provider anyway.
    """
    judges = [name for name, view in views.items() if view]
    if len(judges) == 2 and set(combined.values()) == {Verdict.DOWN}:
        return {**combined, **views[node]}
    return dict(combined)


def additions(records: Collection[Record], verdicts: Verdicts) -> list[Record]:
    """Return the missing records of steady addresses. If no listed address serves, any that passes will do."""
    listed = addresses_of(records)
    main = _main_type(verdicts)
    is_urgent = main not in _types_with(Verdict.UNSURE, records, verdicts)  # each such record is down or unknown
    missing = []
    for address, verdict in verdicts.items():
        needed = Verdict.PASSING if is_urgent and type_of(address) == main else Verdict.STEADY
        if address not in listed and verdict >= needed:
            missing.append(Record(type_of(address), address))
    return missing


def removals(records: Collection[Record], verdicts: Verdicts) -> list[Record]:
    """Return the records of addresses that are down, as long as their visitors find one that serves."""
    serving = _types_with(Verdict.PASSING, records, verdicts)
    # Unknown addresses are never removed (DESIGN.md, rule 4).
    down = [record for record in records if verdicts.get(record.address, Verdict.UNSURE) <= Verdict.DOWN]
    return [record for record in down if record.type in serving or _main_type(verdicts) in serving]


def unsettled(records: Collection[Record], verdicts: Verdicts) -> list[str]:
    """Return the addresses that are not both listed and serving, and the former ones that are still listed."""
    listed = addresses_of(records)
    addresses = []
    for address, verdict in verdicts.items():
        if verdict is Verdict.FORMER:
            is_settled = address not in listed
        else:
            is_settled = address in listed and verdict >= Verdict.PASSING
        if not is_settled:
            addresses.append(address)
    return addresses


def _main_type(verdicts: Verdicts) -> str:
    """Return "A", unless the machines have only IPv6. Visitors with IPv6 fall back to IPv4, but not the reverse."""
    types = {type_of(address) for address, verdict in verdicts.items() if verdict > Verdict.FORMER}
    return "AAAA" if types == {"AAAA"} else "A"


def _types_with(least: Verdict, records: Iterable[Record], verdicts: Verdicts) -> set[str]:
    """Return the types of the records whose addresses have at least this verdict."""
    return {record.type for record in records if verdicts.get(record.address, Verdict.FORMER) >= least}
