"""`litefs_deploy send-secrets`: gives the running release the variables of the environment file."""

from dataclasses import replace

from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.commands.key_copy import check_own_key
from litefs_django.deploy.commands.replacing import use_deployed_settings
from litefs_django.deploy.errors import DeployError, NotServing, Unreachable
from litefs_django.deploy.machines import preflight
from litefs_django.deploy.machines.deployed_secrets import OLD_FILE_FIX, DeployedSecrets, describe_losses, read_keys
from litefs_django.deploy.machines.environment import Environment
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.environment_file import check_environment_file, keep_out_of_git, readable_variables
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout import installing, trying
from litefs_django.deploy.rollout.dns_setup import DnsSetup
from litefs_django.deploy.rollout.final_check import finish
from litefs_django.deploy.rollout.history import History, is_any_pinned
from litefs_django.deploy.rollout.rebuilding import record_key
from litefs_django.deploy.rollout.switching import Switch
from litefs_django.system.paths import exists

_WORD = "send-secrets"
_KEPT = "The site keeps running with its earlier values."


def send_secrets(deployment: Deployment, /, *, replace_secrets: bool, **options: object) -> None:
    """Try the release with the new variables, and switch to them. This ships no code."""
    cluster = deployment.cluster
    console = deployment.console
    if not exists(deployment.environment_path):
        raise DeployError(
            f"There is no {deployment.environment_path}. `{console.command('get-secrets')}` writes it with the site's "
            "present variables."
        )
    with deployment.locked(_WORD):
        release = _check_machines(deployment)
        deployed = DeployedSecrets.of(cluster, release)
        variables = _read_file(deployment, deployed)
        dns = DnsSetup(cluster, console, deployment.project)
        has_new_token = dns.check_token()
        changed = sorted({*deployed.changed(variables), *cluster.environment.leaving})
        if "WEB_CONCURRENCY" in changed and any(machine.facts.neighbours for machine in cluster.machines):
            raise DeployError("WEB_CONCURRENCY changes the site's share of the memory. Deploy to do that.")
        needs_restart = any(machine.facts.has_old_variables for machine in cluster.running)
        if not (changed or has_new_token or needs_restart or cluster.unfinished):
            console.note(f"The site has the variables of {cluster.deploy.env_file} already.")
            return
        console.note(f"The site keeps release {release.id}.")
        installing.install_stored(cluster, console, release.id, deployment.temporary)
        new = None
        if changed:
            console.note(f"{cluster.deploy.env_file} changes these variables: {', '.join(changed)}")
            new = deployed.replace_by(variables)
            _try(deployment, release, deployed, new, has_approval=replace_secrets)
        if has_new_token:
            dns.send_token(release)
        _switch(deployment, release, new)
        if release.has_backup:
            record_key(cluster, console, release)
        finish(cluster, console, release)


def _check_machines(deployment: Deployment) -> Release:
    """Return the release that the site runs. Raise DeployError unless it has a primary, and nothing is unfinished."""
    cluster = deployment.cluster
    intent = cluster.intent
    if cluster.newest is None or is_any_pinned(cluster) or (intent and not intent.is_done and intent.action != _WORD):
        raise DeployError(f"`litefs_deploy {_WORD}` cannot run while another command is unfinished.")
    release = cluster.newest.read_release(cluster.newest.facts.current)
    use_deployed_settings(cluster, release)
    for machine in cluster.machines:
        preflight.check_owner(cluster, machine)  # one that was locked out must not get the new secrets
    preflight.check_absent(cluster)
    cluster.wait_for_primary()
    deployment.note_machines("When it is back, `litefs_deploy status` names the next step.")
    return release


def _read_file(deployment: Deployment, deployed: DeployedSecrets) -> dict[str, str]:
    path = deployment.environment_path
    keep_out_of_git(path, deployment.project, deployment.console.note)
    check_environment_file(path, deployed.variables)
    check_own_key(deployment)
    return readable_variables(path)


def _try(
    deployment: Deployment, release: Release, deployed: DeployedSecrets, new: Environment, *, has_approval: bool
) -> None:
    """Start the release with the new variables where no visitor reaches it. Ask before a secret is lost."""
    cluster = deployment.cluster
    console = deployment.console
    installing.try_environment(cluster, release, new)
    try:
        obstacle = trying.try_variables(cluster, console, release)
        key = read_keys(cluster.wait_for_primary().change, release.id)[0]
    except Unreachable:
        raise
    except DeployError as error:
        raise DeployError(f"{error}\nThe site does not work with the new variables. {_KEPT}") from error
    if obstacle:
        raise DeployError(f"{obstacle} {_KEPT}")
    key_names = [name for name, value in new.variables.items() if value == key]
    if losses := deployed.losses(new.variables, key_names):
        problem = describe_losses(cluster.deploy.env_file, losses)
        if has_approval:
            console.note(f"Warning: {problem}")
        elif not console.agrees(f"{problem}\nSend it nevertheless"):
            raise DeployError(f"{problem} {OLD_FILE_FIX}")


def _switch(deployment: Deployment, release: Release, new: Environment | None) -> None:
    """Replace the servers and restart the nodes. If one fails with the `new` variables, return to the earlier ones."""
    cluster = deployment.cluster
    console = deployment.console
    earlier = cluster.environment
    running = cluster.running
    switch = Switch(cluster, console, release, History(cluster).plan(release.id, action=_WORD), environment=new)
    try:
        switch.begin()
        if switch.is_needed:
            switch.one_by_one()
        switch.complete(running)
    except NotServing as error:
        if new is None:
            raise
        cluster.each(Machine.read_facts, may_die=True)
        cluster.read_status()
        # The list of releases gets only the failure.
        intent = replace(History(cluster, has_failed=True).plan(release.id), action=_WORD)
        switch = Switch(cluster, console, release, intent, environment=earlier)
        switch.begin()
        switch.one_by_one(needs_health=False)
        switch.complete(running)
        cluster.mark_as_done()
        raise DeployError(f"{error}\nThe site does not work with the new variables. {_KEPT}") from error
