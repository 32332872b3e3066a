"""The result of the task `describe`. It has its own module, so that the command avoids the task's slow imports."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from litefs_django.deploy.common.site import SiteSettings
from litefs_django.deploy.review.findings import Finding


@dataclass(frozen=True, kw_only=True)
class Description:
    """The site, as its release loads. A storage's key is the setting or the field that uses it."""

    site: SiteSettings
    nodes: Mapping[str, bool]  # True for a witness
    replicated: Sequence[str]  # the aliases of the databases on LiteFS
    errors: Sequence[str]  # of the system checks
    warnings: Sequence[str]  # of the system checks
    findings: Sequence[Finding]
    storages: Mapping[str, str]  # the directories in the release, relative to the deployed one
    foreign_storages: Mapping[str, str]  # the directories elsewhere
    uncollected_files: Sequence[str]
    modules: Sequence[str]  # the top-level packages of the apps and the middleware
