"""Hands the domains' records over to the machines, and sets up their DNS service (records/DESIGN.md)."""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from importlib.util import find_spec
from ipaddress import ip_address
from pathlib import Path

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, ProviderError, UnsuitableProvider
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.machines.preflight import known_addresses
from litefs_django.deploy.machines.public_side import public_addresses
from litefs_django.deploy.packing import own_package
from litefs_django.deploy.packing.environment_file import dns_options
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.packing.rendering import render
from litefs_django.deploy.records.files import VARIABLE_PREFIX, Config
from litefs_django.deploy.records.plan import Record, Verdict, type_of
from litefs_django.deploy.records.request import Job, Listing, request
from litefs_django.system.extras import install_command


class DnsSetup:
    """The steps of a deploy for DNS. Without the setting DNS, they only remove the service.

    1. `check` only reads, and finds what the other steps have to do. A dry run ends after `announce`.
    2. `confirm` and `prove` stop a deploy before it has changed a machine.
    3. `install` runs before the switch, and changes no record of a new domain.
    4. `hand_over` runs after the switch, so visitors reach only machines that serve.

    A command that ships no code calls only `update_machines`, or `check_token` and `send_token`.
    """

    def __init__(self, cluster: Cluster, console: Console, project: Path) -> None:
        self._cluster = cluster
        self._console = console
        self._project = project
        # The results of `check`.
        self._config: Config | None = None  # the wanted one, without the new domains; None without the setting DNS
        self._handovers: dict[str, Listing] = {}  # the new domains: the machines do not keep their records yet
        self._with_new_token: list[str] = []  # domains
        self._new_addresses: set[str] = set()  # those that the service does not know yet
        # The state of the machines, which `install` and `hand_over` change.
        self._last: Config | None = None
        self._program = ""  # the id of the service's code

    def check(self) -> None:
        """Find the new domains, and read their records. Raise DeployError.

        The provider is asked only about a new domain or token, so its outage stops no other deploy.
        """
        cluster = self._cluster
        deploy = cluster.deploy
        if not deploy.dns:
            return
        deployed = read_configs(cluster)
        same = next((config for config in deployed if config.provider == deploy.dns), None)
        options: Mapping[str, str] = dns_options(deploy.environment_path(self._project))
        zones = {}
        if same is not None:
            options = options or same.options
            zones = {domain: zone for domain, zone in same.zones.items() if domain in deploy.domains}
        config = Config(provider=deploy.dns, options=options, ttl=deploy.dns_ttl, zones=zones, machines={})
        self._set_machines(config, deployed)
        has_new_token = same is not None and options != same.options
        for domain in deploy.domains:
            if domain not in zones:
                self._handovers[domain] = self._ask("inspect", domain)
            elif has_new_token:
                self._ask("list", domain)
                self._with_new_token.append(domain)

    def update_machines(self, release: Release) -> None:
        """Give the deployed service the site's present machines. It keeps its code."""
        if deployed := read_configs(self._cluster):
            self._set_machines(deployed[0], deployed)
            self._install_deployed(release)

    def check_token(self) -> bool:
        """Return True if the environment file has another token than the deployed service. Then call `send_token`."""
        deployed = read_configs(self._cluster)
        options = dns_options(self._cluster.deploy.environment_path(self._project))
        if not deployed or not options or all(config.options == options for config in deployed):
            return False
        self._set_machines(replace(deployed[0], options=options), deployed)
        self._with_new_token = list(deployed[0].zones)
        return True

    def send_token(self, release: Release) -> None:
        self.prove()
        self._install_deployed(release)

    def _install_deployed(self, release: Release) -> None:
        program = _with_service(self._cluster)[0].ask("link_name", str(self._cluster.layout.DNS_PROGRAM))
        self.install(release, program)

    def _set_machines(self, config: Config, deployed: Sequence[Config]) -> None:
        """Complete the wanted configuration with the present addresses and the former ones."""
        machines = self._addresses(deployed)
        current = _addresses_in(machines)
        in_use: set[str] = set()
        former: set[str] = set()
        for deployed_config in deployed:
            in_use.update(_addresses_in(deployed_config.machines))
            former.update(deployed_config.former)
        self._config = replace(config, machines=machines, former=sorted((in_use | former) - current))
        self._last = deployed[0] if deployed else None
        self._new_addresses = current - in_use

    def _addresses(self, deployed: Sequence[Config]) -> dict[str, Sequence[str]]:
        """Return the public addresses of each machine with data. An absent one keeps its last ones."""
        cluster = self._cluster
        last = {name: [address] for name, address in known_addresses(cluster).items()}
        found = {**last, **(deployed[0].machines if deployed else {})}
        for machine in cluster.data_nodes:
            # Behind NAT, a machine keeps its public address if ssh now uses a private one.
            may_be_hidden = machine.facts.has_dns and not ip_address(machine.address).is_global
            addresses = list(machine.facts.addresses)
            if may_be_hidden:
                addresses += [address for address in found.get(machine.name, ()) if type_of(address) == "A"]
            found[machine.name] = public_addresses(machine.address, addresses)
        return {name: found[name] for name in cluster.deploy.data_nodes if name in found}

    def _ask(self, job: Job, domain: str, verdicts: Mapping[str, Verdict] | None = None) -> Listing:
        """Run a job at the DNS provider from this computer. Raise DeployError with the fix."""
        config = self._config
        env_file = self._cluster.deploy.env_file
        assert config is not None
        if find_spec("lexicon") is None:
            raise DeployError(f'LITEFS_DEPLOY["DNS"] needs dns-lexicon. Run: {install_command(["lexicon"])}')
        # That module imports dns-lexicon, which is optional.
        from litefs_django.deploy.records.providers import check_options

        check_options(config.provider, config.options, env_file)
        try:
            return request(job, self._with_new_zones(config), domain, verdicts)
        except ProviderError as error:
            raise _as_deploy_error(error, job, f"{domain} at {config.provider}", env_file) from error

    def _with_new_zones(self, config: Config) -> Config:
        new_zones = {domain: listing.zone for domain, listing in self._handovers.items()}
        return replace(config, zones={**config.zones, **new_zones})

    def _verdicts(self, records: Sequence[Record]) -> dict[str, Verdict]:
        """Return the verdicts that give a domain the addresses of the machines that answer, and no others."""
        assert self._config is not None
        answering = {machine.name: self._config.machines[machine.name] for machine in self._cluster.data_nodes}
        others = dict.fromkeys((record.address for record in records), Verdict.FORMER)
        return others | dict.fromkeys(sorted(_addresses_in(answering)), Verdict.STEADY)

    @property
    def has_new_domains(self) -> bool:
        return bool(self._handovers)

    def announce(self) -> None:
        """Print the changes that need the owner's approval."""
        for domain, listing in self._handovers.items():
            listed = {record.address: record for record in listing.records}
            changes = []
            for address, verdict in self._verdicts(listing.records).items():
                if verdict is Verdict.FORMER:
                    changes.append(f"  remove  {listed[address]}")
                elif address in listed:
                    changes.append(f"  keep    {type_of(address)} {address}")
                else:
                    changes.append(f"  create  {type_of(address)} {address}")
            ttl = self._cluster.deploy.dns_ttl
            lines = [f"DNS records of {domain}, once the site runs, with a TTL of {ttl} s:", *sorted(changes)]
            old_ttl = max((record.ttl or 0 for record in listing.records), default=0)
            if old_ttl > ttl:
                lines.append(f"Visitors may use the present records for another {old_ttl} s.")
            self._console.note("\n".join(lines))

    def confirm(self) -> None:
        """Get the owner's approval for the new domains."""
        if not self._handovers:
            return
        self._console.confirm("Make these changes, and let the machines manage the records")
        for domain, listing in self._handovers.items():
            if not listing.replaces_at_once and any(record.type == "CNAME" for record in listing.records):
                self._console.insist(
                    f"{domain} is a CNAME, which must be removed before the first address is added. Visitors who look "
                    "it up in those seconds may not find the site for an hour. Choose a quiet time, and confirm this "
                    "without --noinput. Or replace the CNAME with an A record yourself.",
                    "Replace it in this deploy",
                )

    def prove(self) -> None:
        """Test the provider and the token in the zone of each new domain. Test a new token on the other domains."""
        for domain in self._with_new_token:
            with self._console.step(f"Testing the new DNS token for {domain}"):
                self._ask("rewrite", domain, self._verdicts([]))
        one_domain_per_zone = {listing.zone: domain for domain, listing in self._handovers.items()}
        for zone, domain in one_domain_per_zone.items():
            with self._console.step(f"Testing the DNS provider with a temporary name in {zone}"):
                self._ask("prove", domain)

    def install(self, release: Release, program: str = "") -> None:
        """Install the service, and start it for the domains that the machines keep already.

        `program` is the id of deployed code to keep. By default, the service gets this version.
        """
        config = self._config
        if config is None:
            return
        cluster = self._cluster
        assert release.python is not None  # no command installs a release that is too old
        parts = own_package.make_wheel() + f"{config.provider} {release.python.name}".encode()
        self._program = program or hashlib.sha256(parts).hexdigest()[:12]
        with self._console.step("Installing the DNS service"):
            arguments = (self._program, release.id, f"dns-lexicon[{config.provider}]")
            cluster.each(lambda machine: machine.change("install_dns", *arguments), cluster.data_nodes, may_die=True)
            if config.zones:
                self._configure(config)

    def hand_over(self) -> None:
        """Point the new domains to the machines. Until this has succeeded, each deploy asks again."""
        cluster = self._cluster
        if self._config is None:
            running = _with_service(cluster)
            if running:
                cluster.each(lambda machine: machine.change("remove_dns"), running, may_die=True)
                self._console.note(
                    "The machines no longer manage the DNS records, and have deleted the token. Check that each "
                    "machine has its records."
                )
        elif self._handovers:
            with self._console.step("Changing the DNS records"):
                for domain, listing in self._handovers.items():
                    self._adopt(domain, listing.records)
                self._configure(self._with_new_zones(self._config))

    def _adopt(self, domain: str, records: Sequence[Record]) -> None:
        before = ", ".join(map(str, records)) or "none"
        try:
            self._ask("adopt", domain, self._verdicts(records))
        except KeyboardInterrupt as interrupt:
            for error_text in getattr(interrupt, "__notes__", ()):  # `request` adds the job's error
                self._console.note(f"The change of {domain} has stopped: {error_text}. Its records were: {before}")
            raise
        except DeployError as error:
            raise DeployError(
                f"{error} Then deploy again. The machines run the release, but do not manage {domain} yet. Its records "
                f"were: {before}"
            ) from error

    @property
    def changed_addresses(self) -> set[str]:
        """The addresses that must have entered or left the records at the end of the deploy."""
        if self._config is None:
            return set()
        entering = self._verdicts([]) if self._handovers else self._new_addresses
        return {*self._config.former, *entering}

    def _configure(self, config: Config) -> None:
        """Give each machine this configuration. A change gets a higher serial, so that the newest one can be found."""
        unit = render(self._project, "litefs-site-dns.service", {"layout": self._cluster.layout.for_templates()})
        last = self._last
        if last is not None:
            # Each machine's copy has its own `node`, which is no change.
            config = replace(config, node=last.node, serial=last.serial)
            if config.as_text() != last.as_text():
                config = replace(config, serial=last.serial + 1)
        self._last = config

        def configure(machine: Machine) -> None:
            text = replace(config, node=machine.name).as_text()
            machine.change("configure_dns", self._program, unit, data=text.encode())

        self._cluster.each(configure, self._cluster.data_nodes, may_die=True)


def _as_deploy_error(error: ProviderError, job: Job, place: str, env_file: str) -> DeployError:
    reason = f"the records of {place}: {str(error).rstrip('.')}."
    if isinstance(error, UnsuitableProvider):
        return DeployError(f"Cannot manage {reason}\nThe domain is unchanged.")
    if job == "prove":
        return DeployError(
            f"Cannot manage {reason}\nThe domain is unchanged. Check that the token in {env_file} may change A records "
            'below the name litefs-test, that the domain uses this provider, and that the provider allows "DNS_TTL". '
            'The manual lists the providers that work, in "Take a dead machine out of DNS".'
        )
    if job == "rewrite":
        return DeployError(
            f"Cannot change {reason}\nThe machines keep their token. Correct the one in {env_file}. It must be able to "
            "change the domain's records, and A records below the name litefs-test."
        )
    if job == "adopt":
        return DeployError(f"Cannot change {reason}\nCheck the records at your provider.")
    return DeployError(
        f"Cannot read {reason}\nCheck {VARIABLE_PREFIX}* in {env_file}, and that the domain uses this provider."
    )


def read_configs(cluster: Cluster) -> list[Config]:
    """Return the machines' configurations, the newest first. A new token alone changes no generation."""
    path = str(cluster.layout.DNS_CONFIG)
    texts = cluster.each(lambda machine: machine.ask("content", path), _with_service(cluster))
    configs = (Config.parse(text) for text in texts.values())
    return sorted(filter(None, configs), key=lambda config: -config.serial)


def _with_service(cluster: Cluster) -> list[Machine]:
    return [machine for machine in cluster.machines if machine.facts.has_dns]


def _addresses_in(machines: Mapping[str, Sequence[str]]) -> set[str]:
    return {address for addresses in machines.values() for address in addresses}
