"""`litefs_deploy uninstall`: takes the site off its machines, whose other sites keep running."""

from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines import memory, preflight
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine, names


def uninstall(deployment: Deployment, /, *, delete_data: bool, **options: object) -> None:
    """Stop the site for good. Without `delete_data`, a later deploy brings it back as it was."""
    cluster = deployment.cluster
    console = deployment.console
    domain = cluster.deploy.domains[0]
    with deployment.locks() as stack:
        with console.step("Checking the machines"):
            cluster.connect(stack)
            machines = _find_machines(cluster)
        for error in cluster.absent.values():
            console.note(str(error))
        if delete_data:
            console.confirm_loss(
                f"The command deletes the databases, the uploads, the copies and the secrets of {domain} on "
                f"{names(machines)}. A backup elsewhere stays. `{console.command('download', 'DIRECTORY')}` gets the "
                "data while the site runs.\nDelete them"
            )
        else:
            console.confirm(f"{domain} stops serving. Its data stays on {names(machines)}. Continue")
        with console.step(f"Taking the site off {names(machines)}"):
            cluster.each(_take_off, machines)
        if delete_data:
            with console.step("Deleting its data"):
                cluster.each(lambda machine: machine.change("delete_site"), machines)
    if delete_data:
        console.note(f"{domain} and its data are gone from {names(machines)}. Its DNS records are unchanged.")
    else:
        console.note(
            f"{domain} is off {names(machines)}. Its DNS records are unchanged, and its data is in "
            f"{cluster.layout.STATE}. A deploy brings the site back, and "
            f"`{console.command('uninstall', '--delete-data')}` deletes the data."
        )
    if cluster.absent:
        raise DeployError(f"The site may still be on {names(cluster.absent)}. Run the command again when it answers.")


def _find_machines(cluster: Cluster) -> list[Machine]:
    """Return the machines that have this site. Raise DeployError if one has another cluster under its name."""
    machines = [machine for machine in cluster.machines if preflight.has_domain(cluster, machine)]
    if not machines:
        raise DeployError("\n".join([*map(str, cluster.absent.values()), "No machine that answers has this site."]))
    cluster.machines = machines
    for machine in machines:
        preflight.check_owner(cluster, machine)
    preflight.check_not_too_old(machines)
    return machines


def _take_off(machine: Machine) -> None:
    machine.change("uninstall")
    memory.limit_sites(machine, 0)
