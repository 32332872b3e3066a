"""The summary that the owner confirms before a site's first deploy: what the machines run, and what they lack."""

import json
import sys
from collections.abc import Iterator
from dataclasses import replace

from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.project import other_platforms
from litefs_django.deploy.project.project import Project
from litefs_django.deploy.project.unset_variables import describe_unset
from litefs_django.deploy.review.first_fix import describe
from litefs_django.deploy.review.release_review import ReleaseReview


def describe_omissions(project: Project, review: ReleaseReview) -> Iterator[str]:
    """Yield paragraphs about the commands and the variables that the project names, and the machines do not get."""
    declared = other_platforms.find_processes(project) | other_platforms.find_build_lines(project)
    if quoted := other_platforms.quote(declared):
        yield (
            "The deploy does not run the commands of these files. If the site needs one that is not above, add it to "
            f'"BUILD", "WORKERS", "SCHEDULE" or "PACKAGES". The deploy itself migrates.{quoted}'
        )
    if review.shipped is not None:
        yield from describe_unset(review.shipped, review.environment, project.deploy.env_file)


def describe_settings(deployment: Deployment) -> str:
    """Return the commands that the machines run, and the other lines that the deploy has generated for this site."""
    deploy = deployment.cluster.deploy
    keys = {"BUILD": deploy.build, "WORKERS": deploy.workers, "SCHEDULE": deploy.schedule}
    if deploy.packages:
        keys["PACKAGES"] = deploy.packages
    lines = "".join(f'\n    "{key}": {json.dumps(value, ensure_ascii=False)}' for key, value in keys.items())
    others = describe(replace(deployment.fix, workers=(), schedule={}))
    return f"The machines get these settings:{lines}{others}"


def confirm(deployment: Deployment) -> None:
    """Raise DeployError unless the owner agrees. A script needs --noinput only if the deploy has added lines."""
    if deployment.fix.lines or sys.stdin.isatty():
        deployment.console.confirm("Deploy with these settings")
