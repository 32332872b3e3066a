"""Chooses the site's Python and packages for its machines, starting from the deployed versions."""

import json
import platform

from litefs_django.deploy.commands.clearance import Clearance
from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.common.site import Site
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.python_build import PythonBuild, choose_build
from litefs_django.deploy.packing.release import PYLOCK, Release
from litefs_django.deploy.packing.requirements import Requirements
from litefs_django.deploy.packing.resolving import Resolution, Resolver, as_pylock
from litefs_django.deploy.packing.uv_runner import Unresolved, Uv
from litefs_django.deploy.packing.wanted_python import WantedPython, find_wanted_python


def choose_versions(deployment: Deployment, clearance: Clearance, requirements: Requirements, site: Site) -> Resolution:
    """Return the Python and the packages for the release, whose files the review has copied. Raise DeployError."""
    cluster = deployment.cluster
    clearance.warnings += requirements.warnings
    wanted = find_wanted_python(deployment.project)
    deployed = ""
    release = clearance.deployed_release
    uv = Uv(requirements, deployment.temporary / "site", site.environment)
    architectures = {machine.facts.architecture for machine in cluster.machines} - {""}
    try:
        python = _choose_python(clearance, uv, wanted)
        if cluster.newest and release and not clearance.updates_requirements:
            deployed = _read_deployed(cluster.newest, release)
        resolver = Resolver(uv, python, architectures or {"x86_64"})
        resolution = resolver.resolve(site.extras, is_asgi=site.is_asgi, deployed=deployed)
    except Unresolved as error:
        if not clearance.is_dry_run:
            raise
        clearance.warnings.append(f"A deploy would stop here, but the dry run goes on without versions. {error}")
        python = PythonBuild(version=wanted.minor)
        return Resolution(requirements.root, [*requirements.lines, *requirements.locked], python)
    # A deployed version may not suit another Python.
    if deployed and release and release.python != python and (changed := resolution.replaced_among(deployed)):
        clearance.warnings.append(f"The machines get other versions instead of {', '.join(changed)}.")
    return resolution


def _choose_python(clearance: Clearance, uv: Uv, wanted: WantedPython) -> PythonBuild:
    """Keep the deployed build while the project allows it."""
    if not wanted.is_this_computers:
        clearance.warnings.append(
            f"The machines get Python {wanted.minor} ({wanted.source}), but the checks on this computer use "
            f"{platform.python_version()}. Make your virtual environment again with Python {wanted.minor}."
        )
    deployed = clearance.deployed_release.python if clearance.deployed_release else None
    if deployed and wanted.allows(deployed.version) and not clearance.updates_requirements:
        return deployed
    python = choose_build(uv, wanted)
    if deployed is None or deployed.name != python.name:
        instead = f" instead of {deployed.name}" if deployed else ""
        clearance.notes.append(f"The machines get Python {python.name}{instead} (version from {wanted.source}).")
    return python


def _read_deployed(machine: Machine, release: Release) -> str:
    """Return the release's versions as a pylock.toml. Raise Unresolved if they are unknown."""
    if pylock := machine.ask("content", str(machine.layout.RELEASES / release.id / PYLOCK)):
        return pylock
    report = machine.call("run", release.id, "python", "-I", "-m", "pip", "inspect", may_fail=True)
    try:
        return as_pylock(json.loads(report)["installed"])
    except ValueError:
        raise Unresolved(
            f"pip cannot list the packages of release {release.id} on {machine}, so the deploy cannot keep their "
            "versions. To get the newest ones that your files allow, add --update-requirements."
        ) from None
