"""Gives new and outdated machines the deployed release. The site keeps its code and its secrets."""

from collections.abc import Sequence
from dataclasses import replace

from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.common.intent import DEPLOY
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines import health, memory, preflight
from litefs_django.deploy.machines.certificates import open_to_visitors
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout import installing
from litefs_django.deploy.rollout.dns_setup import DnsSetup
from litefs_django.deploy.rollout.final_check import finish
from litefs_django.deploy.rollout.history import History
from litefs_django.deploy.rollout.switching import Switch


def replace_machines(deployment: Deployment, /, *, names: Sequence[str], **options: object) -> None:
    """Set up the machines of these names with the deployed release."""
    cluster = deployment.cluster
    console = deployment.console
    names = list(dict.fromkeys(names))
    with deployment.locks() as stack:
        with console.step("Checking the machines"):
            cluster.connect(stack)
            preflight.check_upgraded(cluster.machines)
            _check_replacement(cluster, console, names)
        deployment.note_machines("Start it, or replace it, too.")
        history = History(cluster)
        for machine in map(cluster.find, names):
            if machine.facts.generation and history.last.is_done:
                console.note(f"Warning: {machine} is not a new machine. Check its address in MACHINES.")
        console.note(f"The site keeps release {history.deployed}, with its code and its secrets.")

        installing.enroll_machines(cluster, installing.cluster_secrets(cluster))
        release = installing.install_stored(cluster, console, history.deployed, deployment.temporary)
        dns = DnsSetup(cluster, console, deployment.project)
        dns.update_machines(release)
        switch = Switch(cluster, console, release, history.plan(release.id, action="replace", values=names))
        switch.begin()
        if switch.is_needed:
            switch.one_by_one()
        switch.complete(cluster.machines)
        finish(cluster, console, release, dns)


def catch_up(deployment: Deployment, machine: Machine) -> Release:
    """Give an outdated machine all that it has missed, and return the release. No other machine switches.

    The switch comes last, so the machine stays outdated if the command is interrupted.
    """
    cluster = deployment.cluster
    console = deployment.console
    cluster.machines.sort(key=cluster.is_outdated)  # several steps copy from the first machine
    assert cluster.newest is not None
    newest = cluster.newest.facts
    release = cluster.newest.read_release(newest.current)
    use_deployed_settings(cluster, release)
    for other in cluster.machines:
        preflight.check_owner(cluster, other)  # one that was locked out must not get the new secret
    has_dns = any(other.facts.has_dns for other in cluster.machines if not cluster.is_outdated(other))

    installing.enroll_machines(cluster, installing.cluster_secrets(cluster))
    installing.install_stored(cluster, console, release.id, deployment.temporary)
    if has_dns:
        DnsSetup(cluster, console, deployment.project).update_machines(release)
    elif machine.facts.has_dns:
        machine.change("remove_dns")
    with console.step(f"Switching {machine.name}"):
        machine.change("configure", release.id)
        open_to_visitors(cluster, release.id, health.domains_of(release))
        machine.change_and_read_facts("switch_and_end_hold", release.id, newest.previous, str(newest.generation))
    return release


def _check_replacement(cluster: Cluster, console: Console, names: Sequence[str]) -> None:
    """Raise DeployError unless the machines of these names can join the deployed site."""
    for machine, error in cluster.absent.items():
        if machine.name in names:
            raise DeployError(
                f'{error}\nGive {machine.name} the address of the new machine in LITEFS_DEPLOY["MACHINES"], and start '
                "that machine."
            )
    for name in names:
        cluster.find(name)  # refuses an unknown name
    if cluster.newest is None:
        raise DeployError(
            "No machine that answers has the site's release. If all machines are lost, deploy with --no-copy-data: the "
            "site then starts from its backup, with the code of this checkout."
        )
    preflight.check_owner(cluster, cluster.newest)
    intent = cluster.intent
    if intent is not None and not intent.is_done and intent.action != "replace":
        raise DeployError("`litefs_deploy replace` cannot run while another command is unfinished.")
    release = cluster.newest.read_release(cluster.newest.facts.current)
    use_deployed_settings(cluster, release)
    preflight.check_all(cluster, lambda warning: console.note(f"Warning: {warning}"))
    memory.check_memory(cluster, release.memory)
    survivors = [machine for machine in cluster.machines if machine.facts.generation]
    if cluster.primary is None and not cluster.has_majority(survivors):
        command = console.command("abandon-lost")
        raise DeployError(f"Most machines are new or down. If they are lost for good, run `{command}`.")
    cluster.wait_for_primary()


def _check_same_nodes(cluster: Cluster, release: Release) -> None:
    if set(release.nodes) != set(cluster.deploy.machines):
        raise DeployError(
            f'The site has the nodes {", ".join(release.nodes)}. Keep exactly these names in LITEFS_DEPLOY["MACHINES"] '
            "until this command has finished, and change only addresses."
        )
    assert cluster.newest is not None
    for machine in cluster.machines:
        # The manifest does not name the witnesses, but packing/release.py renders no Caddyfile for them.
        is_witness = not cluster.newest.ask(
            "content", f"{cluster.layout.RELEASES}/{release.id}/{machine.name}/Caddyfile"
        )
        if machine.is_witness != is_witness:
            raise DeployError(f'{machine.name} must keep its role. Undo the change of LITEFS_DEPLOY["WITNESSES"].')


def use_deployed_settings(cluster: Cluster, release: Release) -> None:
    """Continue with the deployed domains and DNS provider. The checkout may have others, but not other nodes."""
    _check_same_nodes(cluster, release)
    has_dns = any(machine.facts.has_dns for machine in cluster.machines)
    dns = cluster.deploy.dns if has_dns else None
    cluster.restrict_to(replace(cluster.deploy, domains=health.domains_of(release), dns=dns))


def check_deploy(cluster: Cluster, console: Console, *, is_dry_run: bool = False) -> None:
    """Warn if a deploy replaces a machine. Ask if the site may have gone back since the last deploy."""
    new = [machine.name for machine in cluster.machines if not machine.facts.generation]
    if not new or cluster.newest is None or cluster.primary is None:
        return
    nodes = cluster.newest.read_release(cluster.newest.facts.current).nodes
    replaced = [name for name in new if name in nodes]
    last = History(cluster).last
    is_deploying = last.action == DEPLOY and not last.is_done
    if not replaced or is_deploying:
        return
    problem = (
        f"This deploy replaces {', '.join(replaced)}, and also ships the code and the secrets of this checkout. To "
        f"keep the deployed ones, run `{console.command('replace', *replaced)}` instead."
    )
    if last.action != DEPLOY and not is_dry_run:
        console.insist(problem, "Deploy nevertheless")
    else:
        console.note(f"Warning: {problem}")
