"""Gives each machine the certificates that it shows to visitors, and the cluster's ACME account.

See DESIGN.md, "Certificates".
"""

import json
from collections import Counter
from collections.abc import Sequence

from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine
from litefs_django.system.waiting import wait_for

_CHALLENGE_TIME = 20.0  # seconds
_RETRY_TIME = 160.0  # Caddy repeats a failed order after a minute


def open_to_visitors(cluster: Cluster, release: str, domains: Sequence[str]) -> None:
    """Install the release's public.Caddyfile. Raise DeployError unless all machines then have all certificates."""
    _Opening(cluster, release, domains).run()


def order_error(machine: Machine, domain: str) -> str:
    """Return the error of Caddy's last order for this domain, normally in the authority's words, or ""."""
    last = ""
    challenge = ""  # the error of a challenge in the present order
    for line in machine.ask("certificate_errors", domain).splitlines():
        try:
            entry = json.loads(line)
            # Only the authority's own errors have "problem".
            problem = entry.get("problem")
            text = f"{problem['type']} - {problem['detail']}" if problem else entry["error"]
            ends_order = entry["logger"] in ("tls.obtain", "tls.renew")
        except ValueError, KeyError, TypeError:
            continue
        if ends_order:
            # This entry may omit why the order's challenge has failed.
            last = challenge or text
            challenge = ""
        else:
            last = challenge = text
    return " ".join(last.split())


def _first_answer(machines: Sequence[Machine], function: str, argument: str) -> bytes:
    """Return the output of the first machine that is reachable and prints something, or nothing."""
    for machine in machines:
        try:
            output = machine.call(function, argument)
        except Unreachable:
            continue
        if output:
            return output
    return b""


class _Opening:
    """Configures each machine's Caddy, and prefers a copy of another machine's certificate to a new order.

    Only one machine at a time copies or orders. The steps that run for all machines at once write only their own
    machine's entries, so the fields need no lock.
    """

    def __init__(self, cluster: Cluster, release: str, domains: Sequence[str]) -> None:
        self._cluster = cluster
        self._release = release
        self._domains = domains
        self._missing: dict[Machine, list[str]] = {}  # the domains without a certificate, by the last `_read_missing`
        self._accounts: dict[Machine, dict[str, str]] = {}  # the digest of each account's key, by its directory
        self._copied: set[tuple[Machine, str]] = set()  # each machine and domain that has received a copy
        self._postponed: set[Machine] = set()  # those that may not order again yet

    def run(self) -> None:
        cluster = self._cluster
        cluster.each(self._read_missing, cluster.data_nodes, may_die=True)
        groups = [cluster.data_nodes]
        if self._lacking():
            # One by one, because a challenge can pass through any machine, and a reload resets it.
            groups = [[machine] for machine in cluster.data_nodes]
        for group in groups:
            cluster.each(self._configure, group, may_die=True)
        wait_for(self._catch_up, _RETRY_TIME, pause=1.0)
        reasons = cluster.each(self._explain, self._lacking(), may_die=True)
        if reasons:
            raise DeployError(
                "\n".join(reasons.values()) + "\n\nThe release runs, but HTTPS fails without a certificate. The "
                "authority must reach port 80 at each address of the domain, also those of IPv6. If it names a rate "
                "limit, wait until that ends. Then run this command again. The machines also order again by "
                "themselves, with growing pauses."
            )

    def _lacking(self) -> list[Machine]:
        return [machine for machine in self._cluster.data_nodes if self._missing[machine]]

    def _read_missing(self, machine: Machine) -> list[str]:
        """Ask the machine for its accounts, and for the domains without a certificate. Return those domains."""
        missing = []
        accounts = {}
        for line in machine.ask("certificate_facts", *self._domains).splitlines():
            match line.split(maxsplit=2):
                case ["missing", domain]:
                    missing.append(domain)
                case ["account", digest, directory]:
                    accounts[directory] = digest
        self._missing[machine] = missing
        self._accounts[machine] = accounts
        return missing

    def _configure(self, machine: Machine) -> None:
        self._copy_to(machine)
        outcome = machine.change("configure_public", self._release, *self._missing[machine])
        if outcome == "unchanged":
            return
        if outcome == "postponed":
            self._postponed.add(machine)
        wait_for(lambda: not self._read_missing(machine), _CHALLENGE_TIME, pause=0.1)

    def _catch_up(self) -> bool:
        """Copy the certificates that have arrived elsewhere since. Return True once no machine lacks one."""

        def catch_up(machine: Machine) -> None:
            if not self._read_missing(machine):
                return
            has_copied = self._copy_to(machine)
            if has_copied:
                self._configure(machine)

        for machine in self._lacking():
            self._cluster.each(catch_up, [machine], may_die=True)  # `each` gives up a machine that has died
        return not self._lacking()

    def _copy_to(self, machine: Machine) -> bool:
        """Copy the accounts, and each missing certificate that another machine has. Return True if there was one."""
        self._share_accounts(machine)
        has_copied = False
        for domain in self._missing[machine]:
            if (machine, domain) in self._copied:
                continue
            if files := self._fetch(domain):
                machine.change("receive_certificate", data=files)
                self._copied.add((machine, domain))
                has_copied = True
        return has_copied

    def _share_accounts(self, machine: Machine) -> None:
        """Give the machine each account of the cluster, in place of its own at the same authority."""
        for directory, digest in self._shared_accounts().items():
            if self._accounts[machine].get(directory) == digest:
                continue
            sources = [other for other in self._cluster.data_nodes if self._accounts[other].get(directory) == digest]
            if files := _first_answer(sources, "send_account", directory):
                machine.change("receive_account", data=files)
                self._accounts[machine] = self._accounts[machine] | {directory: digest}

    def _shared_accounts(self) -> dict[str, str]:
        """Return the digest that most machines have for each directory. In a tie, more certificates win."""
        machines = sorted(self._cluster.data_nodes, key=lambda machine: len(self._missing[machine]))
        counts = Counter(account for machine in machines for account in self._accounts[machine].items())
        shared: dict[str, str] = {}
        for (directory, digest), _ in counts.most_common():
            shared.setdefault(directory, digest)
        return shared

    def _fetch(self, domain: str) -> bytes:
        """Return the files of this domain's certificate from any machine, or nothing."""
        sources = [machine for machine in self._cluster.data_nodes if domain not in self._missing[machine]]
        return _first_answer(sources, "send_certificate", domain)

    def _explain(self, machine: Machine) -> str:
        unknown = 'No order has failed yet. See "journalctl -u caddy" there.'
        lines = [
            f"{machine.name} has no certificate for {domain}: {order_error(machine, domain) or unknown}"
            for domain in self._missing[machine]
        ]
        if machine in self._postponed:
            lines.append(
                f"{machine.name} has not ordered again: it has ordered four times within the last hour, and the "
                "authority limits failed orders."
            )
        return "\n".join(lines)
