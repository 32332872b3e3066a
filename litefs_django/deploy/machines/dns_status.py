"""Waits for the DNS records, and checks them. It asks the machines' DNS service, and not the provider."""

from collections.abc import Collection

from litefs_django.deploy.common.visit import Findings
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.records.files import Config, State
from litefs_django.deploy.records.probes import RETURN_DELAY
from litefs_django.health.rules import Rule
from litefs_django.system.waiting import wait_for

_START_TIMEOUT = 15.0  # seconds
_LISTING_TIMEOUT = 300.0


def wait_for_records(cluster: Cluster, changed: Collection[str]) -> None:
    """Wait until the records show these new and former addresses, or the provider fails. `check_records` reports."""

    def are_settled() -> bool:
        states = read_states(cluster)
        keeper = _find_keeper(cluster, states)
        if _failure(states):
            return True
        if keeper is None:
            return False
        settled = set(keeper.addresses) - set(keeper.unsettled)
        return bool(settled) and set(changed).isdisjoint(keeper.unsettled)

    timeout = _START_TIMEOUT
    if changed:
        # A new address gets its record only after it has served for RETURN_DELAY.
        timeout += 2 * RETURN_DELAY
    wait_for(are_settled, timeout, pause=1)


def wait_until_listed(cluster: Cluster, machine: Machine, *, is_listed: bool) -> None:
    """Wait until the records have an address of the machine, or none. Raise DeployError if that takes too long."""
    config = Config.parse(machine.ask("content", str(machine.layout.DNS_CONFIG)))
    own = set(config.machines[machine.name] if config else ())

    def has_changed() -> bool:
        keeper = _find_keeper(cluster, read_states(cluster))
        if keeper is None:
            return False
        listed = {record.address for records in keeper.records.values() for record in records}
        has_record = not own.isdisjoint(listed)
        return has_record == is_listed

    if not wait_for(has_changed, _LISTING_TIMEOUT, pause=1):
        raise DeployError(
            f"{machine.name} has not {'entered' if is_listed else 'left'} the DNS records. "
            f"{_failure(read_states(cluster))} Check `litefs_deploy status`, and run the command again."
        )


def check_records(cluster: Cluster, states: Collection[State]) -> Findings:
    """Return the problems that litefs_status does not report."""
    keeper = _find_keeper(cluster, states)
    if keeper is None:
        reason = _failure(states) or "Check that a majority of the machines is up, and complete a deploy."
        return Findings({"dns": f"No machine manages the records of all domains. {reason}"})
    found = Findings()
    if set(keeper.unsettled) >= set(keeper.addresses):
        found.flaws["dns"] = "No address both has its records and serves /litefs/serving to the other machines."
    elif keeper.unsettled:
        found.warnings.append(
            f"The records are not settled for {', '.join(keeper.unsettled)}. An address loses its record while it is "
            "down, and gets it once it has served for a while."
        )
    _check_domains(keeper, cluster.deploy.dns_ttl, found)
    return found


def find_foreign_records(cluster: Cluster, states: Collection[State]) -> list[tuple[str, str]]:
    """Return the domain and the address of each record at the provider that the machines will not remove."""
    keeper = _find_keeper(cluster, states)
    if keeper is None:
        return []
    known = {*keeper.addresses, *keeper.unsettled}
    listed = [(domain, record.address) for domain, records in keeper.records.items() for record in records]
    return [(domain, address) for domain, address in listed if address not in known]


def _check_domains(keeper: State, ttl: int, found: Findings) -> None:
    for domain, records in keeper.records.items():
        if not any(record.address in keeper.addresses for record in records):
            found.flaws[domain] = f"{domain} points to none of the site's machines."
        longest = max((record.ttl or 0 for record in records), default=0)
        if longest > ttl:
            found.warnings.append(
                f"Visitors can use the record of a dead machine for {longest} s. Lower the TTL of {domain} at your "
                'provider, or raise LITEFS_DEPLOY["DNS_TTL"].'
            )


def read_states(cluster: Cluster) -> list[State]:
    """Return the state of the DNS service of each machine that has one."""
    path = str(cluster.layout.DNS_STATE)
    texts = cluster.each(lambda node: node.ask("content", path), cluster.data_nodes, may_die=True)
    states = [State.parse(text) for text in texts.values()]
    return [state for state in states if state is not None]


def _find_keeper(cluster: Cluster, states: Collection[State]) -> State | None:
    """Return the state of a machine that manages the records of all domains."""
    return next((state for state in states if set(state.records) >= set(cluster.deploy.domains)), None)


def _failure(states: Collection[State]) -> str:
    """Return the message about a failure of the provider, or ""."""
    for state in states:
        for problem in state.problems:
            if problem.rule is Rule.DNS_FAILS:
                return problem.message
    return ""
