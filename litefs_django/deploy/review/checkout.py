"""The deploy's review without machines, for `litefs_check --site` and litefs_local."""

import tempfile
from dataclasses import dataclass, field
from io import StringIO
from pathlib import Path

from django.core.management.base import OutputWrapper

from litefs_django.deploy import layout
from litefs_django.deploy.common import tracebacks
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import Refusals
from litefs_django.deploy.packing.environment_file import readable_variables
from litefs_django.deploy.packing.requirements import find_requirements
from litefs_django.deploy.project.first_settings import FirstArguments
from litefs_django.deploy.project.loading import Loader
from litefs_django.deploy.project.project import Project
from litefs_django.deploy.project.settings_file import PRODUCTION, SettingsFile
from litefs_django.deploy.review.findings import Finding
from litefs_django.deploy.review.first_fix import describe, generate_settings
from litefs_django.deploy.review.release_review import ReleaseReview
from litefs_django.system.paths import exists

# Stands for the command line of a first deploy. Nothing connects to these machines.
_THREE_MACHINES = FirstArguments(
    domain="www.example.com",
    machines=["root@127.0.0.1", "root@127.0.0.2", "root@127.0.0.3"],
    witness=None,
    backup=None,
    balancer=False,
    dns=None,
    base_settings=None,
)
_OF_THE_COMMAND_LINE = ("W108", "W115")  # --backup and --dns answer these


@dataclass
class CheckoutReview:
    """The problems that a deploy of production would find before it connects to a machine."""

    findings: list[Finding] = field(default_factory=list)
    refusals: list[str] = field(default_factory=list)  # the errors without an id
    notes: list[str] = field(default_factory=list)  # about the checks themselves
    first_lines: str = ""  # what a first deploy would add to its settings


def review_checkout(directory: Path, parent: Path | None = None) -> CheckoutReview:
    """Check the project whose manage.py is in `directory`. The temporary files are below `parent`."""
    result = CheckoutReview()
    refusals = Refusals()
    with refusals.collecting(), tempfile.TemporaryDirectory(dir=parent) as temporary:
        _review(SettingsFile.read(directory, PRODUCTION), Path(temporary).resolve(), refusals, result)
    result.refusals = list(map(tracebacks.shorten, refusals.texts))
    return result


def _review(file: SettingsFile, temporary: Path, refusals: Refusals, result: CheckoutReview) -> None:
    checkout = Loader.for_checkout(file.project, temporary)
    is_first = not file.text
    if is_first:
        unseen = OutputWrapper(StringIO())
        console = Console(unseen, unseen, is_interactive=True, verbosity=0)  # a dry run asks nothing
        file, deploy, loaded, fix = generate_settings(file, _THREE_MACHINES, checkout, console, is_dry_run=True)
        result.first_lines = describe(fix)
    else:
        deploy, loaded = file.load(checkout)
    root = file.project
    with refusals.collecting():
        root = find_requirements(file.project).root
    project = Project.of_deployment(file, root, deploy, loaded)
    path = deploy.environment_path(file.project)
    review = ReleaseReview(project, file.text, readable_variables(path), temporary)
    review.run(refusals, has_several_processes=True)
    result.findings = [found for found in review.findings if not (is_first and found.code in _OF_THE_COMMAND_LINE)]
    result.notes = review.warnings
    if is_first and any(layout.SETTINGS_FILE in found.hint for found in result.findings):
        result.notes.append(f"There is no {layout.SETTINGS_FILE} yet. The first deploy writes it.")
    if not is_first and not exists(path) and (refusals or any(found.is_error for found in result.findings)):
        result.notes.append(f"This computer has no {deploy.env_file}, so the checks ran without its variables.")
