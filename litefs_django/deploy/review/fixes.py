"""The findings that have one right answer, which a first deploy writes and litefs_local assumes."""

from collections.abc import Mapping
from pathlib import Path

from litefs_django.deploy.project.project import Project
from litefs_django.deploy.review.findings import Finding
from litefs_django.deploy.review.job_checks import check_schedule
from litefs_django.deploy.review.queue_checks import check_beat_file, check_workers
from litefs_django.deploy.review.server_checks import check_local_servers
from litefs_django.deploy.review.written_checks import check_written


def check_needs(project: Project, storages: Mapping[str, Path]) -> list[Finding]:
    """Return the findings about the directories, servers, workers and jobs that the settings need.

    `storages` has the directory of each storage in the project. This starts no process of the site.
    """
    return [
        *check_written(project, storages),
        *check_local_servers(project),
        *check_workers(project),
        *check_beat_file(project),
        *check_schedule(project),
    ]


def find_fixes(project: Project, storages: Mapping[str, Path]) -> list[Finding]:
    """Return the findings of `check_needs` that have a `fix`, except silenced ones."""
    return [found for found in check_needs(project, storages) if found.fix and not project.silences(found.code)]
