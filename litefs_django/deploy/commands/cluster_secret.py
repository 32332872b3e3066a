"""Gives the machines a new secret, and so locks all others out."""

from __future__ import annotations

import secrets

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine, names
from litefs_django.deploy.packing.environment_file import as_shell
from litefs_django.deploy.rollout.holding import await_servers


def change(cluster: Cluster, console: Console) -> None:
    """Change the secret, and restart all nodes.

    All machines store it before any uses it, so that an interrupted run can resume.
    """
    # The secret of an interrupted run, which some machines may use already.
    begun = next((node.facts.next_secret for node in cluster.machines if node.facts.next_secret), None)
    has_majority = cluster.has_majority(cluster.machines)
    if begun is None:
        if not has_majority:
            raise DeployError(
                "A new secret needs a majority of the machines. Start them, or use `litefs_deploy abandon-lost` first."
            )
        # A node that is locked out must not be the only one with the last writes.
        cluster.wait_until_healthy(cluster.machines)
    for machine in cluster.absent:
        console.note(f"Warning: {machine.name} does not answer. It will be locked out, and has to be replaced.")
    if begun is None or cluster.absent:
        console.confirm(
            f"The new secret goes to {names(cluster.machines)}. If one of them is stolen, remove or replace it first. "
            "All nodes restart at once, so requests wait or fail for about 20 seconds.\nContinue"
        )
    secret = begun or secrets.token_hex(32)

    def use(machine: Machine) -> None:
        # This replaces the whole file, so it needs each variable that `installing.claim_machines` writes.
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
        f"{cluster.deploy.env_file}, such as the keys of the backup and of DNS. Change those, and deploy."
    )
