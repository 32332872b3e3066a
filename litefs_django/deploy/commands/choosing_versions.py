"""Resolves the site's dependencies for its machines, starting from the deployed versions."""

from __future__ import annotations

from litefs_django.deploy.commands.clearance import Clearance
from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.common.site import Site
from litefs_django.deploy.machines import preflight
from litefs_django.deploy.packing.release import PYLOCK
from litefs_django.deploy.packing.requirements import Requirements
from litefs_django.deploy.packing.resolving import Resolution, Resolver, Unresolved


def choose_versions(deployment: Deployment, clearance: Clearance, requirements: Requirements, site: Site) -> Resolution:
    """Return the packages for the release, whose files the review has copied. Raise DeployError."""
    cluster = deployment.cluster
    clearance.warnings += requirements.warnings
    deployed = ""
    release = clearance.deployed_release
    if cluster.newest and release and release.has_pylock and not clearance.updates_requirements:
        deployed = cluster.newest.call("release_file", release.id, PYLOCK).decode()
    resolver = Resolver(requirements, deployment.temporary / "site", preflight.find_targets(cluster), site.environment)
    try:
        return resolver.resolve(site.extras, is_asgi=site.is_asgi, deployed=deployed)
    except Unresolved as error:
        if not clearance.is_dry_run:
            raise
        clearance.warnings.append(f"A deploy would stop here, but the dry run goes on without versions. {error}")
        return Resolution(requirements.root, [*requirements.lines, *requirements.locked])
