"""The result of the checks before a deploy (prechecks.py), and its report."""

from collections.abc import Sequence
from dataclasses import dataclass

from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.errors import Refusals
from litefs_django.deploy.machines.deployed_secrets import DeployedSecrets
from litefs_django.deploy.packing.release import Release, ReleaseBuilder
from litefs_django.deploy.project.loading import Loader
from litefs_django.deploy.rollout.dns_setup import DnsSetup
from litefs_django.deploy.rollout.first_data import LocalData
from litefs_django.system.paths import exists


@dataclass(frozen=True, kw_only=True)
class CheckedRelease:
    """A release that is not packed yet, and whose copy has loaded as on the machines."""

    builder: ReleaseBuilder
    loader: Loader  # for the copy of the release
    replicated: Sequence[str]  # the aliases of the databases on LiteFS
    secret_key: str | None  # None if its settings have none

    def find_local_data(self) -> LocalData | None:
        """Return the data that a first deploy could copy."""
        return LocalData.find(self.builder.site, self.builder.root, self.replicated)


class Clearance:
    """The refusals and the warnings of the checks, and what these have found out for the deploy."""

    def __init__(self, deployment: Deployment, *, is_dry_run: bool = False, updates_requirements: bool = False) -> None:
        self._deployment = deployment
        self.is_dry_run = is_dry_run
        self.updates_requirements = updates_requirements
        self.dns = DnsSetup(deployment.cluster, deployment.console, deployment.project)
        self.checked: CheckedRelease | None = None  # None if the release does not load, which is a refusal
        self.deployed_release: Release | None = None  # None before the first deploy
        self.deployed: DeployedSecrets | None = None  # of that release
        self.refusals = Refusals()
        self.warnings: list[str] = []  # the thread of `preflight` appends, too
        self.needs_env_file = False  # True if a finding advises a variable in that file
        self.is_first = not deployment.is_saved  # True if the owner has to confirm the settings
        self.omissions: list[str] = []  # for that question; see first_summary.py
        self.notes: list[str] = []
        self.next_runs: dict[str, str] = {}  # a line for each scheduled command, by that command and its time

    def report(self) -> None:
        """Print the warnings, also if there are refusals."""
        console = self._deployment.console
        env_file = self._deployment.cluster.deploy.env_file
        for text in self.warnings:
            console.warn_if_new(self.without_unwritten_file(text))
        if self.deployed is None and self.needs_env_file and not exists(self._deployment.environment_path):
            console.note(f"There is no {env_file} yet. If you create it, the deploy adds it to .gitignore.")
        for text in self.notes:
            console.note(text)
        for entry, text in self.next_runs.items():
            if console.repetitions.is_new(entry):
                console.note(text)

    def without_unwritten_file(self, text: str) -> str:
        """Replace the name of the settings file while that is not written. The owner would create it otherwise.

        The checks cannot choose the words themselves, because their refusals decide whether the file is written.
        """
        path = self._deployment.file.path
        return text if exists(path) else text.replace(path.name, "the generated settings")
