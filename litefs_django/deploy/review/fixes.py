"""The findings that have one right answer, which a first deploy writes and litefs_local assumes."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from litefs_django.deploy.project.project import Project
from litefs_django.deploy.review.file_checks import check_written
from litefs_django.deploy.review.findings import Finding
from litefs_django.deploy.review.job_checks import check_workers


def find_fixes(project: Project, storages: Mapping[str, Path]) -> list[Finding]:
    """Return the findings with a `fix`, except silenced ones. `storages` has the directory of each storage."""
    silenced = project.loaded.values.get("SILENCED_SYSTEM_CHECKS", ())
    found = [*check_written(project, storages), *check_workers(project, project.loaded)]
    return [finding for finding in found if finding.fix and finding.id not in silenced]
