"""Resolves the site's dependencies for its machines, starting from the deployed versions."""

from __future__ import annotations

import json

from litefs_django.deploy.commands.clearance import Clearance
from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.common.site import Site
from litefs_django.deploy.machines import preflight
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.release import PYLOCK, Release
from litefs_django.deploy.packing.requirements import Requirements
from litefs_django.deploy.packing.resolving import Resolution, Resolver, Unresolved, as_pylock


def choose_versions(deployment: Deployment, clearance: Clearance, requirements: Requirements, site: Site) -> Resolution:
    """Return the packages for the release, whose files the review has copied. Raise DeployError."""
    cluster = deployment.cluster
    clearance.warnings += requirements.warnings
    deployed = ""
    release = clearance.deployed_release
    resolver = Resolver(requirements, deployment.temporary / "site", preflight.find_targets(cluster), site.environment)
    try:
        if cluster.newest and release and not clearance.updates_requirements:
            deployed = _read_deployed(cluster.newest, release)
        resolution = resolver.resolve(site.extras, is_asgi=site.is_asgi, deployed=deployed)
    except Unresolved as error:
        if not clearance.is_dry_run:
            raise
        clearance.warnings.append(f"A deploy would stop here, but the dry run goes on without versions. {error}")
        return Resolution(requirements.root, [*requirements.lines, *requirements.locked])
    # pip has chosen those versions, for one Python and from all indexes, so uv may be unable to keep one.
    if deployed and release and not release.has_pylock and (changed := resolution.replaced_among(deployed)):
        clearance.warnings.append(f"The machines get other versions instead of {', '.join(changed)}.")
    return resolution


def _read_deployed(machine: Machine, release: Release) -> str:
    """Return the release's versions as a pylock.toml. Raise Unresolved if they are unknown."""
    if release.has_pylock:
        return machine.call("release_file", release.id, PYLOCK).decode()
    report = machine.call("run", release.id, "python", "-I", "-m", "pip", "inspect", may_fail=True)
    try:
        return as_pylock(json.loads(report)["installed"])
    except ValueError:
        raise Unresolved(
            f"pip cannot list the packages of release {release.id} on {machine}, so the deploy cannot keep their "
            "versions. To get the newest ones that your files allow, add --update-requirements."
        ) from None
