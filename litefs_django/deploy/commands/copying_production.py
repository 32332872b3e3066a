"""`litefs_deploy copy-production`: replaces the data of another deployment, such as staging, by that of production."""

from contextlib import suppress

from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.commands.restoring import Restore
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.machines.preflight import require_space
from litefs_django.deploy.project.settings_file import PRODUCTION, SettingsFile

WORD = "copy-production"


def check_target(deployment: Deployment) -> None:
    if deployment.file.name == PRODUCTION:
        raise DeployError(f"Name the deployment that gets the data, like: litefs_deploy {WORD} --deployment staging")


def copy_production(deployment: Deployment) -> None:
    """Restore a new copy of production on the locked machines. Production keeps serving."""
    cluster = deployment.cluster
    console = deployment.console
    primary = cluster.require_primary()
    if cluster.deploy.workers or cluster.deploy.schedule:
        console.note(
            f"Warning: the workers and the schedule of {deployment.file.name} will act on production's users, and on "
            "the tasks that wait in its database."
        )
    console.confirm_loss(f"Replace the data of {cluster.deploy.domains[0]} with a copy of production's")
    archive = deployment.temporary / "production.tar"
    production = deployment.beside(SettingsFile.read(deployment.project, PRODUCTION))
    with production.locked(WORD):
        if production.cluster.unfinished:
            raise DeployError("Production's data was not copied, because a command there is unfinished.")
        source = production.cluster.require_primary()
        with console.step(f"Copying the data of {production.cluster.deploy.domains[0]}"):
            name = source.task(source.facts.current, "keep_for_staging")
            try:
                with archive.open("wb") as file:
                    source.download(file, "send_copy", name)
            finally:
                _remove_copy(source, name)
    require_space(cluster, 2 * archive.stat().st_size, "The copy needs", [primary])  # for the archive, and its files
    with console.step(f"Sending the copy to {primary.name}"):
        primary.change("receive_copy", name, data=archive)
    archive.unlink()
    try:
        restore = Restore(cluster, console, name, deployment.temporary, console.options, is_approved=True)
        restore.run(replaces_secrets=False)
    except DeployError:
        if cluster.intent is None or cluster.intent.moment != name:  # the restore has not begun
            cluster.each(lambda machine: _remove_copy(machine, name), cluster.data_nodes)
        raise
    for warning in cluster.wait_for_primary().task(primary.facts.current, "check_stored_domains"):
        console.note(f"Warning: {warning}")


def _remove_copy(machine: Machine, name: str) -> None:
    with suppress(Unreachable):
        machine.change("remove_copy", name)
