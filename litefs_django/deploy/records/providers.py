"""The records of one domain at its DNS provider, through dns-lexicon. Any method can hang, or raise any exception."""

from abc import ABC, abstractmethod
from argparse import ArgumentParser
from collections.abc import Mapping
from difflib import get_close_matches
from ipaddress import ip_address
from typing import Any

import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.tsig
import dns.update
from lexicon._private.discovery import find_missing_extras, find_providers, load_provider_module
from lexicon.config import ConfigResolver

from litefs_django.deploy.errors import DeployError, ProviderError
from litefs_django.deploy.records.files import VARIABLE_PREFIX, Config
from litefs_django.deploy.records.name_servers import find_zone, records_in
from litefs_django.deploy.records.plan import Record

_TIMEOUT = 10.0  # seconds
_UNSUITABLE = {
    "duckdns": "stores only one address for a domain",
    "godaddy": "rewrites the records of other domains when it removes one",
    "namecheap": "rewrites all records of the zone when it changes one",
}


def check_options(provider: str, options: Mapping[str, str], env_file: str) -> None:
    """Raise DeployError for an unknown provider or option. Sends no request."""
    place = f'LITEFS_DEPLOY["DNS"]: {provider!r}'
    providers = set(find_providers())
    if provider in _UNSUITABLE:
        raise DeployError(f"{place} {_UNSUITABLE[provider]}. Move the domain's DNS to another provider.")
    if provider not in providers - {"auto", "localzone"}:  # these two guess a provider, and edit a file
        near = get_close_matches(provider, providers - {provider}, n=1, cutoff=0.75)
        hint = f"Did you mean {near[0]!r}?" if near else 'Use a name like "cloudflare", "hetzner" or "ddns" (RFC 2136).'
        raise DeployError(f"{place} is not a provider of dns-lexicon. {hint}")
    if find_missing_extras(provider):
        raise DeployError(f'{place} needs more packages. Run: pip install "dns-lexicon[{provider}]"')
    parser = ArgumentParser(add_help=False)
    load_provider_module(provider).Provider.configure_parser(parser)
    known = [f"{VARIABLE_PREFIX}{action.dest.upper()}" for action in parser._actions]
    given = [f"{VARIABLE_PREFIX}{option.upper()}" for option in options]
    unknown = [name for name in given if name not in known]
    if unknown or not options:
        problem = f"does not read {', '.join(unknown)}" if unknown else "needs credentials"
        raise DeployError(f"{place} {problem}. In {env_file}, set those that your account needs: {', '.join(known)}.")


class BaseDomain(ABC):
    """The access to a domain's records that a Session needs."""

    name: str
    zone: str
    ttl: int  # seconds, as configured

    change_time = 0  # seconds that a change may take longer than a listing
    supports_bare_domain = False  # True if that is tested; providers spell its name in different ways
    replaces_at_once = False
    can_rewrite = False  # True if `rewrite` is implemented
    is_proxied = False  # True if the name servers give a proxy's addresses instead of the listed ones

    @abstractmethod
    def records(self, type: str) -> list[Record]:
        """Return the domain's records of one type, such as "A"."""

    @abstractmethod
    def add(self, record: Record) -> None:
        """Add a record. If it has no TTL, it gets the configured one."""

    @abstractmethod
    def remove(self, record: Record) -> None:
        """Remove a record that `records` has returned."""

    def replace(self, old: Record, new: Record) -> None:
        """Swap a CNAME and an address. Unless `replaces_at_once`, the name has no record in between."""
        self.remove(old)
        self.add(new)

    def rewrite(self, record: Record) -> None:
        """Set the TTL of an existing record. Call this only if `can_rewrite`."""
        raise NotImplementedError


class Domain(BaseDomain):
    """A domain at any provider of dns-lexicon. Subclasses add what Lexicon lacks, such as a safe `rewrite`."""

    def __init__(self, config: Config, name: str, zone: str) -> None:
        self.name = name
        self.zone = zone or find_zone(name)
        self.ttl = config.ttl
        # Lexicon's methods take no TTL. Its resolver keeps this dictionary, so `add` and `remove` set the TTL here.
        self._values: dict[str, Any] = {"provider_name": config.provider, "domain": self.zone, "ttl": config.ttl}
        self._values[config.provider] = dict(config.options)
        resolver = ConfigResolver()  # type: ignore[no-untyped-call]
        resolver.with_dict(self._values)
        # Lexicon's Client would download a list of suffixes to guess the zone.
        self._provider = load_provider_module(config.provider).Provider(resolver)
        self._provider.authenticate()

    @property
    def _label(self) -> str:
        """The name by which dns-lexicon finds the domain's records."""
        return self.name

    def records(self, type: str) -> list[Record]:
        records = []
        for entry in self._provider.list_records(type, self._label):
            name = entry["name"].lower().removeprefix("@.").rstrip(".")
            if entry["type"] != type or name != self.name:
                continue
            ttl = int(entry["ttl"]) if entry.get("ttl") else None
            # Route 53 has one entry for all addresses.
            contents = entry["content"] if isinstance(entry["content"], list) else [entry["content"]]
            records += [Record(type, content, ttl) for content in contents]
        return records

    def add(self, record: Record) -> None:
        self._values["ttl"] = record.ttl or self.ttl
        self._provider.create_record(record.type, self._label, record.content)

    def remove(self, record: Record) -> None:
        assert record.content, "Lexicon would remove all records of the domain"
        self._values["ttl"] = record.ttl or self.ttl  # Route 53 removes only a record with this TTL
        self._provider.delete_record(None, record.type, self._label, record.content)


class Cloudflare(Domain):
    """Keeps the proxy flag, which Lexicon omits. A record without the proxy would reveal the machine's address.

    A listing sets `is_proxied`, and `add` relies on that. A Session lists the records before any change.
    """

    supports_bare_domain = True
    can_rewrite = True

    @property
    def _url(self) -> str:
        return f"/zones/{self._provider.domain_id}/dns_records"

    def _fetch(self, type: str) -> list[dict[str, Any]]:
        """Return Cloudflare's entries of this type, and set `is_proxied` if one of them has the flag."""
        found = list(self._provider._get(self._url, {"type": type, "name": self.name, "per_page": 100})["result"])
        if any(entry["proxied"] for entry in found):
            self.is_proxied = True
        return found

    def records(self, type: str) -> list[Record]:
        entries = self._fetch(type)
        return [Record(type, entry["content"], None if entry["proxied"] else entry["ttl"]) for entry in entries]

    def add(self, record: Record) -> None:
        values = {"type": record.type, "name": self.name, "content": record.content}
        self._provider._post(self._url, values | _ttl_and_proxy(record.ttl or self.ttl, self.is_proxied))

    def rewrite(self, record: Record) -> None:
        for entry in self._fetch(record.type):
            if entry["content"] == record.content:
                self._provider._patch(f"{self._url}/{entry['id']}", _ttl_and_proxy(self.ttl, entry["proxied"]))


def _ttl_and_proxy(ttl: int, is_proxied: bool) -> dict[str, Any]:
    return {"ttl": 1 if is_proxied else ttl, "proxied": is_proxied}  # 1 is "automatic"


class Hetzner(Domain):
    """Sets the TTL that all records of a type share. Hetzner refuses a new record with another one."""

    change_time = 70  # up to two actions; those that Lexicon's tests have recorded took 2 to 17 s each
    supports_bare_domain = True
    can_rewrite = True

    @property
    def _label(self) -> str:
        return "@" if self.name == self.zone else self.name  # Lexicon would send an empty name

    def add(self, record: Record) -> None:
        if any(other.ttl != self.ttl for other in self.records(record.type)):
            self.rewrite(record)
        super().add(record)

    def rewrite(self, record: Record) -> None:
        api = self._provider._hetzner_impl
        url = f"{api._rrset_url(self._label, record.type)}/actions/change_ttl"
        if not api._wait_for_action(api._post(url, {"ttl": self.ttl})["action"]):
            raise ProviderError("the TTL was not changed")


class NameServer(BaseDomain):
    """Sends updates (RFC 2136) in the place of Lexicon's "ddns", which in 3.28 cannot list and ignores refusals."""

    supports_bare_domain = True
    replaces_at_once = True
    can_rewrite = True

    def __init__(self, config: Config, name: str, zone: str) -> None:
        self.name = name
        self.ttl = config.ttl
        try:
            self._server = str(ip_address(config.options.get("ddns_server", "")))
        except ValueError:
            raise ProviderError(f"{VARIABLE_PREFIX}DDNS_SERVER must be an IP address") from None
        try:
            algorithm, key, secret = config.options.get("auth_token", "").split(":")
            self._key = dns.tsig.Key(key, secret, algorithm)
        except ValueError:
            raise ProviderError(
                f"{VARIABLE_PREFIX}AUTH_TOKEN must be ALGORITHM:NAME:SECRET, like hmac-sha256:mysite:c2VjcmV0"
            ) from None
        self.zone = zone or self._find_zone()

    def _find_zone(self) -> str:
        name = self.name
        # This ends above the server's zones at the latest, where `_query` raises an error.
        while not self._query(name, "SOA"):
            name = name.partition(".")[2]
        return name

    def _query(self, name: str, type: str) -> list[Record]:
        response = self._send(dns.message.make_query(name, type, flags=0))
        if not response.flags & dns.flags.AA:
            raise ProviderError(f"the name server has no zone for {self.name}")
        return records_in(response, name, type)

    def _send(self, message: dns.message.Message) -> dns.message.Message:
        message.use_tsig(self._key)
        response = dns.query.tcp(message, self._server, _TIMEOUT)
        if response.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
            raise ProviderError(f"the name server answers {dns.rcode.to_text(response.rcode())}")
        return response

    def records(self, type: str) -> list[Record]:
        return self._query(self.name, type)

    def _update(self, *, old: Record | None = None, new: Record | None = None) -> None:
        update = dns.update.UpdateMessage(self.zone)
        if old:
            update.delete(f"{self.name}.", old.type, old.content)
        if new:
            update.add(f"{self.name}.", new.ttl or self.ttl, new.type, new.content)
        self._send(update)

    def add(self, record: Record) -> None:
        self._update(new=record)

    def remove(self, record: Record) -> None:
        self._update(old=record)

    def replace(self, old: Record, new: Record) -> None:
        self._update(old=old, new=new)

    def rewrite(self, record: Record) -> None:
        self.add(Record(record.type, record.content))


def open_domain(config: Config, name: str, zone: str) -> BaseDomain:
    """Connect to the configured provider. An empty `zone` is looked up."""
    if config.provider == "ddns":
        return NameServer(config, name, zone)
    kind = {"cloudflare": Cloudflare, "hetzner": Hetzner}.get(config.provider, Domain)
    return kind(config, name, zone)
