"""The commands that ship this checkout: a deploy, and its dry run.

They check the site, ask the owner, and pack the release. rollout/deploying.py then changes the machines.
"""

from collections.abc import Iterator
from dataclasses import replace

from litefs_django.conf.validators import redacted
from litefs_django.deploy.commands import dry_run, first_summary, key_copy, older_checkout, replacing
from litefs_django.deploy.commands.clearance import CheckedRelease, Clearance
from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.commands.prechecks import run_prechecks
from litefs_django.deploy.common.intent import Origin
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.environment import Environment
from litefs_django.deploy.machines.machine import names
from litefs_django.deploy.machines.memory import needs_of
from litefs_django.deploy.packing.release import Release, ReleaseBuilder
from litefs_django.deploy.packing.uv_runner import without_passwords
from litefs_django.deploy.project.first_settings import MAIL_ADMINS
from litefs_django.deploy.repetitions import Repetitions
from litefs_django.deploy.rollout import deploying, installing
from litefs_django.deploy.rollout.first_data import LocalData
from litefs_django.deploy.rollout.moving_uploads import check_sharing, hidden_directories
from litefs_django.deploy.rollout.steps import Choices, Rollout
from litefs_django.deploy.rollout.written_files import check_unlisted

_ARCHIVE = "release.tar.gz"


def deploy(deployment: Deployment, choices: Choices) -> None:
    """Deploy the checkout. No machine changes until all checks have passed, and the owner has agreed."""
    cluster = deployment.cluster
    with deployment.locks() as stack:
        clearance = run_prechecks(deployment, stack, choices)
        checked = clearance.checked
        with clearance.refusals.collecting():
            data = _find_data(deployment, checked, choices.copy_data) if checked else None
            if data is not None and choices.copy_data is None and not deployment.console.is_interactive:
                raise DeployError(f"Add --copy-data to start with {data}, or --no-copy-data to start without.")
        _save_new_settings(deployment, clearance)
        if cluster.intent is not None and not clearance.refusals and deployment.console.verbosity < 2:
            deployment.console.repetitions = Repetitions(cluster.intent.known)
        clearance.report()
        clearance.refusals.raise_if_any()
        assert checked is not None
        site = checked.builder.site

        origin = _note_origin(deployment, checked.builder)
        deployment.note_machines()
        replacing.check_deploy(cluster, deployment.console)
        copies_key = key_copy.needs_copy(deployment, checked, replaces_secrets=choices.replace_secrets)
        _print_additions(deployment, clearance, copies_key=copies_key)
        if clearance.is_first:
            first_summary.confirm(deployment)
        clearance.dns.announce()
        clearance.dns.confirm()
        copies_data = choices.copy_data
        if data is not None and copies_data is None:
            copies_data = deployment.console.ask(f"Copy {data} to the machines, with all accounts and their passwords")
        clearance.dns.prove()

        secrets = installing.cluster_secrets(cluster)
        if copies_key and key_copy.save_copy(deployment, secrets["SECRET_KEY"]):
            _add_key(checked.builder, secrets)
        release = _pack(deployment, checked.builder, secrets, origin)
        if clearance.deployed_release is not None:
            check_sharing(deployment.console, clearance.deployed_release, release, "Deploy nevertheless")
            check_unlisted(cluster, deployment.console, clearance.deployed_release, release)
        installing.enroll_machines(cluster, secrets)
        backup = redacted(deployment.loaded.values["LITEFS"].get("BACKUP") or "BACKUP")
        rollout = Rollout(
            cluster=cluster,
            console=deployment.console,
            choices=choices,
            release=release,
            origin=origin,
            archive=deployment.temporary / _ARCHIVE,
            site=site,
            environment=_new_environment(deployment, clearance, checked.builder),
            dns=clearance.dns,
            data=data if copies_data else None,
            backup=backup if "backup" in site.extras else None,
            is_new_site=deployment.is_new_site,
        )
        deploying.deploy(rollout)


def plan(deployment: Deployment, choices: Choices) -> None:
    """Run the checks of a deploy without the lock, and print its plan."""
    cluster = deployment.cluster
    clearance = run_prechecks(deployment, None, choices)
    checked = clearance.checked
    with clearance.refusals.collecting():
        data = _find_data(deployment, checked, choices.copy_data) if checked else None
    if checked is not None and deployment.console.verbosity > 1:
        _print_files(deployment, checked.builder)
    clearance.report()
    if clearance.refusals:
        _print_additions(deployment, clearance, copies_key=False)
        if not deployment.is_saved and clearance.refusals.needs_settings_file:
            deployment.console.note(
                "A dry run writes no file. Run the command without --dry-run to get the generated settings as "
                f"{deployment.file.path.name}. While the problems below remain, it changes no machine."
            )
        raise DeployError(clearance.without_unwritten_file(str(clearance.refusals)))
    assert checked is not None

    origin = _note_origin(deployment, checked.builder)
    deployment.note_machines()
    replacing.check_deploy(cluster, deployment.console, is_dry_run=True)
    clearance.dns.announce()
    secrets = installing.cluster_secrets(cluster)
    copies_key = key_copy.needs_copy(deployment, checked, replaces_secrets=choices.replace_secrets)
    _print_additions(deployment, clearance, copies_key=copies_key)
    if copies_key:
        _add_key(checked.builder, secrets)
    if cluster.newest is None:
        lines = _plan_first_deploy(deployment, data, choices.copy_data)
    else:
        release = _pack(deployment, checked.builder, secrets, origin)
        if clearance.deployed_release is not None:
            _plan_sharing(deployment, clearance.deployed_release, release)
        ttl = checked.builder.site.node_settings.get('LITEFS["LEASE_TTL"]', "")  # as in the release's file "lease_ttl"
        is_new = _new_environment(deployment, clearance, checked.builder) is not None
        lines = dry_run.plan_deploy(
            cluster, release, ttl, checked.loader, keeps_serving=choices.keep_serving, has_new_variables=is_new
        )
    dry_run.print_plan(cluster, deployment.console, lines)


def _find_data(deployment: Deployment, checked: CheckedRelease, copies_data: bool | None) -> LocalData | None:
    """Return this computer's data, if a first deploy could copy it. Raise DeployError if the options do not fit it."""
    if deployment.cluster.newest is not None:
        if copies_data:
            deployment.console.note("--copy-data has no effect: the site is deployed, and keeps its data.")
        return None
    data = checked.find_local_data()
    if data is None:
        if copies_data:
            raise DeployError("--copy-data: this computer has no database that contains data. Remove the option.")
        return None
    if data.uploads and copies_data is not False and deployment.project.is_relative_to(data.uploads.resolve()):
        raise DeployError(
            f"The uploads are in {data.uploads}, so the project's code and secrets would be copied as uploads. "
            "Move the uploads to a directory of their own, and set MEDIA_ROOT to it. Or add --no-copy-data."
        )
    return data


def _save_new_settings(deployment: Deployment, clearance: Clearance) -> None:
    """Write the generated settings, if the deploy goes on, or the owner has to edit them."""
    if deployment.is_saved:
        return
    if not clearance.refusals:
        next_step = "Commit it, and from now on run litefs_deploy without the domain and the machines."
    elif clearance.refusals.needs_settings_file:
        next_step = "No machine was changed. Fix the problems below, and run the same command again."
    else:
        return
    deployment.file.path.write_text(deployment.file.text, "utf-8")
    deployment.console.note(f"Wrote {deployment.file.path}. {next_step}")
    if clearance.refusals:  # the next run finds the file, and adds nothing
        _print_additions(deployment, clearance, copies_key=False)


def _print_additions(deployment: Deployment, clearance: Clearance, *, copies_key: bool) -> None:
    """Show the summary of a first deploy, and what this deploy adds to the environment file."""
    note = deployment.console.note
    if clearance.is_first:
        note("\n".join([first_summary.describe_settings(deployment), *clearance.omissions]))
    if MAIL_ADMINS in deployment.fix.settings:  # they may be the authors of a public project
        admins = (entry if isinstance(entry, str) else entry[-1] for entry in deployment.loaded.values["ADMINS"])
        note(f"Alerts go to ADMINS: {', '.join(admins)}")
    if copies_key:
        note(f"The deploy adds the generated SECRET_KEY to {deployment.cluster.deploy.env_file}.")


def _add_key(builder: ReleaseBuilder, secrets: dict[str, str]) -> None:
    """Give the site the file's new variable. Otherwise, the next deploy would restart the nodes for it."""
    environment = {**builder.site.environment, "SECRET_KEY": secrets["SECRET_KEY"]}
    builder.site = replace(builder.site, environment=environment)


def _note_origin(deployment: Deployment, builder: ReleaseBuilder) -> Origin:
    """Name the uncommitted changes, and return the checkout's commit."""
    commit = builder.find_commit()
    if line := older_checkout.describe_uncommitted(commit):
        deployment.console.note(line)
    return older_checkout.as_origin(commit)


def _pack(deployment: Deployment, builder: ReleaseBuilder, secrets: dict[str, str], origin: Origin) -> Release:
    """Write the release to `_ARCHIVE` in the temporary directory."""
    needs = needs_of(deployment.cluster, builder.site)
    return builder.write(deployment.temporary / _ARCHIVE, secrets["LITEFS_SECRET"], needs, origin)


def _new_environment(deployment: Deployment, clearance: Clearance, builder: ReleaseBuilder) -> Environment | None:
    """Return the variables of this deploy; None if the site has them already."""
    variables = builder.site.environment
    present = deployment.cluster.environment
    if present.serial and present.variables == variables:
        return None
    return clearance.deployed.replace_by(variables) if clearance.deployed else Environment(variables)


def _plan_sharing(deployment: Deployment, deployed: Release, release: Release) -> None:
    """Like `check_sharing`, but warn instead of asking. Announce a move of the uploads."""
    note = deployment.console.note
    if hidden := hidden_directories(deployed, release):
        note(
            f"Warning: release {release.id} does not use the shared directory {', '.join(hidden)}, so the site would "
            "lack the files in it. The deploy needs your confirmation in a terminal."
        )
    if release.shares_uploads and not deployed.shares_uploads:
        note("If the database has uploads, the deploy moves them into the shared directory. Requests wait meanwhile.")


def _plan_first_deploy(deployment: Deployment, data: LocalData | None, copies_data: bool | None) -> Iterator[str]:
    if not deployment.is_saved:
        yield f"Settings: the deploy writes the generated settings to {deployment.file.path.name}."
    yield f"Node starts: {names(deployment.cluster.machines)}."
    if data is None:
        yield "Data: this computer has none to copy."
    elif copies_data is None:
        yield f"Data: the deploy copies {data} only if you agree, or with --copy-data."
    elif copies_data:
        yield f"Data: the deploy copies {data}."
    else:
        yield f"Data: the deploy does not copy {data}."
    yield "Migrations: all, except those that copied or restored data already has."
    yield "Files: --verbosity 2 shows what the machines get."


def _print_files(deployment: Deployment, builder: ReleaseBuilder) -> None:
    """Print the generated files of the release, and the names of its variables and other files."""
    files = {} if deployment.is_saved else {deployment.file.path.name: deployment.file.text}
    files.update(builder.rendered)
    files["requirements.txt"] = without_passwords(files["requirements.txt"])
    files["environment (without the values)"] = "".join(f"{name}\n" for name in builder.site.environment)
    # Unsaved settings are shown above. Only they are shipped from the temporary directory.
    own = (name for name, path in builder.files.items() if deployment.is_saved or path.parent != deployment.temporary)
    files["files of the project"] = "".join(f"{name.removeprefix('site/')}\n" for name in own)
    for name, text in files.items():
        deployment.console.note(f"==> {name} <==\n{text}\n")
