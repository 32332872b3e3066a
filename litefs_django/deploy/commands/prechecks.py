"""The checks that can stop a deploy before it changes a machine. All run, so that the owner sees each problem."""

import json
from collections.abc import Mapping, Sequence
from contextlib import ExitStack

from django.utils import timezone

from litefs_django.deploy.commands.choosing_versions import choose_versions
from litefs_django.deploy.commands.clearance import CheckedRelease, Clearance
from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.commands.first_summary import describe_omissions
from litefs_django.deploy.commands.key_copy import check_own_key
from litefs_django.deploy.commands.older_checkout import describe_lack
from litefs_django.deploy.machines import firewalls, memory, preflight
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.deployed_secrets import DeployedSecrets, describe_losses
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.machines.public_ports import ClosedPort
from litefs_django.deploy.packing.environment_file import (
    check_environment_file,
    check_not_committed,
    keep_out_of_git,
    readable_variables,
)
from litefs_django.deploy.packing.release import RESERVED_NAMES, ReleaseBuilder
from litefs_django.deploy.packing.requirements import Requirements, find_requirements
from litefs_django.deploy.project.project import Project
from litefs_django.deploy.review.findings import Finding
from litefs_django.deploy.review.release_review import ReleaseReview
from litefs_django.deploy.rollout.steps import Choices
from litefs_django.system.paths import exists
from litefs_django.system.systemd import parse_next_run
from litefs_django.system.threads import run_in_thread


def run_prechecks(deployment: Deployment, stack: ExitStack | None, choices: Choices) -> Clearance:
    """Check the site and the machines at the same time. With a `stack`, lock the machines until it closes."""
    cluster = deployment.cluster
    clearance = Clearance(deployment, is_dry_run=stack is None, updates_requirements=choices.update_requirements)
    refusals = clearance.refusals
    requirements = None
    dropping = checking = None  # the threads that check the machines; they do not start if the connection fails
    with deployment.console.step("Checking the site and the machines"):
        with refusals.collecting():
            requirements = find_requirements(deployment.project)
        with refusals.collecting():
            cluster.connect(stack)
            _check_names(cluster, clearance)
            dropping = run_in_thread(lambda: firewalls.find_drops(cluster))
            checking = run_in_thread(lambda: preflight.check_all(cluster, clearance.warnings.append))
            newest = cluster.newest
            if newest is not None and preflight.has_domain(cluster, newest):
                clearance.deployed_release = newest.read_release(newest.facts.current)
                clearance.deployed = DeployedSecrets.of(cluster, clearance.deployed_release)
        with refusals.collecting():
            clearance.checked = _check_site(deployment, clearance, requirements)
        if checking is not None:  # then `dropping` has started, too
            with refusals.collecting():
                _check_ipv6(deployment, clearance)
            with refusals.collecting():
                _check_drops(deployment, clearance, dropping.result())
            with refusals.collecting():
                checking.result()
                if clearance.checked is not None:
                    memory.check_memory(cluster, memory.needs_of(cluster, clearance.checked.builder.site))
                clearance.dns.check()
            with refusals.collecting():
                _check_times(cluster, clearance)
    # After the step, because these may ask. A dry run only warns.
    _check_code(deployment, clearance, has_approval=choices.replace_code or clearance.is_dry_run)
    _check_secrets(deployment, clearance, has_approval=choices.replace_secrets or clearance.is_dry_run)
    return clearance


def _check_names(cluster: Cluster, clearance: Clearance) -> None:
    for machine in cluster.machines:
        if machine.name not in RESERVED_NAMES:
            continue
        problem = f'LITEFS_DEPLOY["MACHINES"]: {machine.name!r} is also the name of a file in each release.'
        if machine.facts.current:
            # A deployed machine cannot change its name, so a refusal would stop each deploy.
            clearance.warnings.append(f"{problem} Add a machine with another name, and remove this one.")
        else:
            clearance.refusals.add(f"{problem} Choose another name, like '{machine.name}1'.")


def _check_ipv6(deployment: Deployment, clearance: Clearance) -> None:
    """Refuse a new machine with IPv6, if the first deploy has chosen a BIND_ADDRESS for IPv4."""
    checked = clearance.checked
    if checked is None or checked.builder.site.node_settings.get('LITEFS["BIND_ADDRESS"]') != "0.0.0.0":
        return
    for machine in deployment.cluster.machines:
        if not machine.facts.current and ":" in machine.address:
            clearance.refusals.add(
                f"{machine} has an IPv6 address, but the nodes listen only on IPv4. Add "
                f'LITEFS["BIND_ADDRESS"] = "::" at the end of {deployment.file.path.name}.',
                needs_settings_file=True,
            )


def _check_drops(deployment: Deployment, clearance: Clearance, drops: list[ClosedPort]) -> None:
    """Refuse machines whose firewall drops a port that visitors or the certificate authority need."""
    checked = clearance.checked

    def caddyfile_of(machine: Machine) -> str:
        if checked is None:  # the site does not load, so the need for port 80 is unknown
            return ""
        return checked.builder.rendered[f"{machine.name}/public.Caddyfile"]

    firewalls.check_drops(drops, caddyfile_of)


def _check_times(cluster: Cluster, clearance: Clearance) -> None:
    """Check the times of SCHEDULE on a machine, because this computer may lack systemd."""
    schedule = clearance.checked.builder.site.schedule if clearance.checked else {}
    if not schedule or not cluster.data_nodes:
        return
    lines = cluster.data_nodes[0].ask("explain_times", *schedule.values()).splitlines()
    for (command, when), line in zip(schedule.items(), lines, strict=False):
        if line.rstrip().endswith(" invalid"):  # `explain_times` in machine.sh adds this word after an error
            clearance.refusals.add(
                f"""LITEFS_DEPLOY["SCHEDULE"]: {when!r} is not a valid time. Use the format of systemd.time(7), """
                "like 'daily' or 'Mon 04:00'."
            )
        elif found := parse_next_run(line):
            local = found.astimezone(timezone.get_default_timezone())
            clearance.next_runs[f"{command} {when}"] = f'"{command}" runs next on {local:%a %Y-%m-%d %H:%M %Z}.'
        elif "Next elapse: never" in line:
            clearance.warnings.append(f'"{command}" never runs, because {when!r} has no time in the future.')


def _check_site(
    deployment: Deployment, clearance: Clearance, requirements: Requirements | None
) -> CheckedRelease | None:
    """Check the site as the machines will load it. Return None if it does not load."""
    cluster = deployment.cluster
    file = deployment.file
    # After a failed connection, a machine may be neither absent nor have facts.
    have_all_answered = not cluster.absent and all(machine.facts.os for machine in cluster.machines)
    is_first = clearance.deployed is None and (deployment.is_new_site or have_all_answered)
    if deployment.loaded.stand_ins and clearance.deployed is None and not is_first:
        # The machines that do not answer may have the variables that this computer lacks.
        return None
    environment = _read_environment(deployment, clearance)
    root = requirements.root if requirements else file.project
    project = Project.of_deployment(file, root, cluster.deploy, deployment.loaded)
    review = ReleaseReview(project, file.text, environment, deployment.temporary)
    review.run(clearance.refusals, has_several_processes=_has_several_processes(cluster, environment))
    if is_first or clearance.is_first:
        clearance.is_first = True
        clearance.omissions = list(describe_omissions(project, review))
    if review.secret_key == "":
        env_file = cluster.deploy.env_file
        clearance.refusals.add(f"SECRET_KEY is empty. In {env_file}, give it a value or remove its line.")
    clearance.warnings += [*review.other_warnings, *review.warnings]
    _sort_findings(deployment, clearance, review.findings)
    if review.site is None or review.description is None or requirements is None:
        return None
    resolution = choose_versions(deployment, clearance, requirements, review.site)
    return CheckedRelease(
        builder=ReleaseBuilder(review.site, resolution, review.files),
        loader=review.loader,
        replicated=review.description.replicated,
        secret_key=review.secret_key,
    )


def _read_environment(deployment: Deployment, clearance: Clearance) -> Mapping[str, str]:
    """Check and return this computer's variables. Without a file, return those of the last deploy."""
    path = deployment.environment_path
    old = clearance.deployed.variables if clearance.deployed else {}
    if not exists(path):
        if old:
            deployment.console.note(
                f"This computer has no {path.name}, so the machines keep their variables. "
                f"`{deployment.console.command('get-secrets')}` writes that file again."
            )
        return old
    with clearance.refusals.collecting():
        if clearance.is_dry_run:
            check_not_committed(path)
        else:
            keep_out_of_git(path, deployment.project, deployment.console.note)
    with clearance.refusals.collecting():
        check_environment_file(path, old)
        check_own_key(deployment)
    return readable_variables(path)


def _has_several_processes(cluster: Cluster, environment: Mapping[str, str]) -> bool:
    # As in gunicorn.conf.py-tpl, each core has a worker.
    cores = max((machine.facts.cores for machine in cluster.data_nodes), default=0)
    workers = environment.get("WEB_CONCURRENCY") or str(cores)
    return len(cluster.deploy.data_nodes) > 1 or bool(cluster.deploy.workers) or workers != "1"


def _sort_findings(deployment: Deployment, clearance: Clearance, findings: Sequence[Finding]) -> None:
    """Add each finding to the refusals or to the warnings."""
    refusals = clearance.refusals
    stopping = [finding for finding in findings if finding.is_error]
    warnings = [finding for finding in findings if finding not in stopping]
    clearance.warnings.extend(map(str, warnings))
    clearance.needs_env_file = any(finding.needs_env_file for finding in findings)
    if stopping:
        refusals.add(*map(str, stopping), needs_settings_file=True)
        refusals.preface = "The checks have found problems."
        if example := next((finding for finding in stopping if finding.can_be_silenced), None):
            silenced = [*deployment.loaded.values.get("SILENCED_SYSTEM_CHECKS", ()), example.id]
            refusals.preface += (
                f" If one does not apply to your site, silence its id in {deployment.file.path.name}, like this: "
                f"SILENCED_SYSTEM_CHECKS = {json.dumps(silenced)}"
            )


def _check_code(deployment: Deployment, clearance: Clearance, *, has_approval: bool) -> None:
    """Ask before a checkout that lacks changes of the running release replaces it."""
    if clearance.checked is None or clearance.deployed_release is None:
        return
    running = deployment.cluster.origin_of(clearance.deployed_release)
    if problem := describe_lack(clearance.checked.builder.root, running):
        fix = "To deploy this checkout nevertheless, add --replace-code."
        _ask_or_refuse(deployment, clearance, problem, fix, has_approval=has_approval)


def _ask_or_refuse(deployment: Deployment, clearance: Clearance, problem: str, fix: str, *, has_approval: bool) -> None:
    console = deployment.console
    if has_approval:
        console.note(f"Warning: {problem}")
    elif clearance.refusals or not console.agrees(f"{problem}\nDeploy nevertheless"):
        clearance.refusals.add(f"{problem} {fix}")


def _check_secrets(deployment: Deployment, clearance: Clearance, *, has_approval: bool) -> None:
    """Name the variables that change, and ask before one is lost."""
    deployed = clearance.deployed
    if clearance.checked is None or deployed is None:
        return
    secret_key = clearance.checked.secret_key
    new = clearance.checked.builder.site.environment
    console = deployment.console
    env_file = deployment.cluster.deploy.env_file
    key_names = [variable for variable, value in new.items() if value == secret_key]
    changed = deployed.changed(new)
    if secret_key == deployed.variables.get("SECRET_KEY", deployed.generated_key):
        # The owner has copied the machines' key into the file, under the name that the site reads.
        changed = [name for name in changed if name in deployed.variables or name not in key_names]
    if changed:
        console.note(f"{env_file} changes these variables: {', '.join(changed)}")
    if losses := deployed.losses(new, key_names):
        problem = describe_losses(env_file, losses)
        fix = (
            "Correct the file, or move it away to keep the machines' variables. If the change is intended, add "
            "--replace-secrets."
        )
        _ask_or_refuse(deployment, clearance, problem, fix, has_approval=has_approval)
