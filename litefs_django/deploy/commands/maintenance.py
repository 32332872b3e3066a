"""The subcommands that stop or restart nodes or their servers, and keep the release. dispatch.py locks the machines."""

import secrets
from datetime import UTC, datetime

from litefs_django.deploy import layout
from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.commands.replacing import catch_up
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine, names
from litefs_django.deploy.machines.preflight import require_space
from litefs_django.deploy.packing.environment_file import as_shell
from litefs_django.deploy.rollout.history import History
from litefs_django.deploy.rollout.holding import describe_served, holding, serves_reads, wait_for_replication
from litefs_django.deploy.rollout.starting import await_servers
from litefs_django.deploy.rollout.switching import Switch

_TAKEOVER_TIMEOUT = 30.0  # seconds
_SHRINK_COPIES = 3  # that litefs_shrink needs; a reader needs another


def stop(cluster: Cluster, console: Console, name: str) -> None:
    machine = cluster.find(name)
    _confirm_outage(cluster, console, machine)
    with console.step(f"Stopping {name}"):
        machine.change("stop")
    command = console.command("restart", name)
    console.note(f"{name} stays stopped, also after a reboot, until `{command}` or the next deploy.")


def restart(deployment: Deployment, name: str) -> None:
    """Start or restart a node. An outdated machine first gets the release of the others."""
    cluster = deployment.cluster
    console = deployment.console
    machine = cluster.find(name)
    _confirm_outage(cluster, console, machine)
    if not cluster.is_outdated(machine) or cluster.unfinished:
        _start(cluster, console, machine)
        return
    release = catch_up(deployment, machine)
    _start(cluster, console, machine)
    # Without this machine, the deploy may have postponed the restarts of the others.
    machine.read_facts()
    switch = Switch(cluster, console, release, History(cluster).plan(release.id))
    if cluster.primary is not None and not switch.is_needed:
        switch.complete(cluster.running)


def resync(cluster: Cluster, console: Console, /, name: str, **options: object) -> None:
    """Move the node's data aside, so that it copies the primary's.

    Another node must be the primary first: only then does it have every acknowledged write.
    """
    machine = cluster.find(name)
    others = [other for other in cluster.running if other is not machine]
    sources = [other for other in others if not other.is_witness]
    if not sources or not cluster.has_majority(others):
        raise DeployError(
            f"A resync needs a majority without {name}, including a node with data. Start the other nodes first."
        )
    if not machine.is_witness:
        size = int(sources[-1].ask("size_of_databases"))
        require_space(cluster, 2 * size, "A new copy needs", [machine])  # for the snapshot's file, and the database
    kept = f"{cluster.layout.STATE}/before_resync/{datetime.now(UTC):%Y-%m-%dT%H%M%S}"
    console.confirm(f"Replace the data of {name} with the primary's, and keep the old data in {kept}")
    with console.step(f"Stopping {name}"):
        machine.change("stop")
        try:
            cluster.wait_until_healthy([], _TAKEOVER_TIMEOUT)
        except DeployError as error:
            machine.change("restart")
            raise DeployError(
                f"No other node is the primary, so {name} may have the only copy of the last writes. It keeps its data."
            ) from error
        machine.change("move_data", kept)
    _start(cluster, console, machine)


def _start(cluster: Cluster, console: Console, machine: Machine) -> None:
    """Start or restart the node, and wait until it serves, if it can have a majority."""
    newest = (cluster.newest or machine).facts
    with console.step(f"Starting {machine.name}"):
        if not cluster.unfinished:
            cluster.share_environment()
        needs_only_switch = machine.facts.current == newest.current and machine.facts.generation < newest.generation
        # With an older generation, the node would count as outdated, although it has the newest release.
        if needs_only_switch and not cluster.unfinished:
            machine.change("switch_and_end_hold", newest.current, newest.previous, str(newest.generation))
        machine.change("restart")
        if not cluster.has_majority({*cluster.running, machine}):
            console.note(f"{machine.name} waits until a majority of the nodes runs.")
            return
        cluster.require_primary()
        machine.read_facts()
        await_servers(cluster, console, [machine])
        cluster.wait_until_healthy([machine])


def _confirm_outage(cluster: Cluster, console: Console, machine: Machine) -> None:
    """Ask if the site cannot save without this node. Otherwise, wait until the others are in sync."""
    others = [other for other in cluster.running if other is not machine]
    if machine in cluster.running and cluster.primary is not None:
        if not cluster.has_majority(others) or all(other.is_witness for other in others):
            console.confirm(f"Without {machine.name}, the site cannot save anything. Continue")
        else:
            cluster.wait_until_healthy(others)


def shrink(cluster: Cluster, console: Console, /, alias: str, **options: object) -> None:
    """Shrink the database with this alias on the primary, while requests wait."""
    alias = alias or "default"
    cluster.require_all("`litefs_deploy shrink`")
    primary = cluster.require_primary()
    servers = cluster.data_nodes
    sizes = primary.task(primary.facts.current, "sizes")
    if alias not in sizes:
        raise DeployError(
            f"`litefs_deploy shrink {alias}`: there is no such database. Choose from: {', '.join(sizes)}."
        )
    size, unused = sizes[alias]
    copies = _SHRINK_COPIES + 1 if serves_reads(cluster) else _SHRINK_COPIES
    require_space(cluster, copies * size, "Shrinking needs")
    console.confirm(
        f"Database {alias!r} has a size of {size / 1e6:,.1f} MB, and {unused / 1e6:,.1f} MB of it are unused. "
        f"While it shrinks, requests wait. After {layout.MAX_WAIT} s, they get the status 503. "
        f"{describe_served(cluster)}\nContinue"
    )
    with console.step("Shrinking, while requests wait"):
        with holding(cluster, console, servers, [alias]):
            result = primary.manage("litefs_shrink", "--noinput", "--", alias)
            wait_for_replication(cluster, console)
        await_servers(cluster, console, servers)
    console.note(result)


def change_secret(cluster: Cluster, console: Console, /, **options: object) -> None:
    """Change the secret, and restart all nodes.

    All machines store it before any uses it, so that an interrupted run can resume.
    """
    # The secret of an interrupted run, which some machines may use already.
    begun = next((node.facts.next_secret for node in cluster.machines if node.facts.next_secret), None)
    has_majority = cluster.has_majority(cluster.machines)
    if begun is None:
        if not has_majority:
            command = console.command("abandon-lost")
            raise DeployError(f"A new secret needs a majority of the machines. Start them, or use `{command}` first.")
        # A node that is locked out must not be the only one with the last writes.
        cluster.wait_until_healthy(cluster.machines)
    for machine in cluster.absent:
        console.note(f"Warning: {machine.name} does not answer. It will be locked out, and has to be replaced.")
    if begun is None or cluster.absent:
        console.confirm(
            f"The new secret goes to {names(cluster.machines)}. If one of them is stolen, remove or replace it first. "
            f"All nodes restart at once, so requests wait or fail for about 20 seconds.{_warn_of_caddy(cluster)}"
            "\nContinue"
        )
    secret = begun or secrets.token_hex(32)

    def use(machine: Machine) -> None:
        # This replaces the whole file, so it needs each variable that `installing.enroll_machines` writes.
        variables = {"NODE": machine.name, "SECRET_KEY": machine.facts.secret_key, "LITEFS_SECRET": secret}
        machine.change("write_secrets", data=as_shell(variables).encode())
        if not machine.is_witness:
            machine.change("install_certificates", *machine.task(machine.facts.current, "certificates"))

    with console.step("Storing the new secret"):
        cluster.each(lambda machine: machine.change("write_next_secret", data=secret.encode()))
        cluster.each(use)
    with console.step("Restarting all nodes"):
        cluster.each(lambda machine: machine.change("restart_with_caddy"))
        # Before the waits: a server that does not start may need a deploy, which an incomplete change blocks.
        cluster.each(lambda machine: machine.change("remove_next_secret"))
        if has_majority:
            await_servers(cluster, console, cluster.machines)
            cluster.wait_until_healthy(cluster.machines)
    console.note(
        "The cluster has a new secret. A lost machine still knows the site's data, its SECRET_KEY, and the values in "
        f"{cluster.deploy.env_file}, such as the keys of the backup and of DNS. Change those, and use "
        f"`{console.command('send-secrets')}`."
    )


def _warn_of_caddy(cluster: Cluster) -> str:
    if not any(machine.facts.neighbours for machine in cluster.data_nodes):
        return ""
    return " Caddy restarts, too, which interrupts the machines' other sites for a moment."
