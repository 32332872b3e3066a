"""Runs all checks that can stop a deploy before it changes a machine, and reports them together."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from django.template.defaultfilters import pluralize
from django.utils import timezone

from litefs_django._litefs.system.paths import exists
from litefs_django._litefs.system.threads import run_in_thread
from litefs_django.deploy.common.schedule import parse_next_run
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import Refusals
from litefs_django.deploy.machines import firewalls, preflight
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.deployed_secrets import DeployedSecrets
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.environment_file import check_not_committed, read_environment_file, readable_variables
from litefs_django.deploy.packing.release import RESERVED_NAMES, Release, ReleaseBuilder, digest
from litefs_django.deploy.packing.rendering import render
from litefs_django.deploy.packing.requirements import Requirements, find_requirements
from litefs_django.deploy.project.loading import LoadedSettings
from litefs_django.deploy.project.project import Project
from litefs_django.deploy.project.settings_file import SettingsFile
from litefs_django.deploy.review.findings import Finding, causes_first
from litefs_django.deploy.review.release_review import ReleaseReview
from litefs_django.deploy.rollout.dns_setup import DnsSetup
from litefs_django.deploy.rollout.first_data import LocalData


class _MachineChecks(NamedTuple):
    """The checks that run in threads, while the site is checked."""

    dropping: Future[list[Machine]]
    preflight: Future[None]


class Clearance:
    """Runs the checks of the site and the machines, and collects their refusals and warnings.

    Call `run`, `check_secrets` and `report`, in this order.
    """

    def __init__(
        self, file: SettingsFile, loaded: LoadedSettings, cluster: Cluster, console: Console, temporary: Path
    ) -> None:
        self._file = file
        self._loaded = loaded
        self._cluster = cluster
        self._console = console
        self._temporary = temporary
        self.dns = DnsSetup(cluster, console, file.project)

        # The results of `run`.
        self.refusals = Refusals()
        self.deployed_release: Release | None = None  # None before the first deploy
        self.deployed: DeployedSecrets | None = None  # of that release
        self.builder: ReleaseBuilder | None = None  # None if the release does not load, which is a refusal
        self._review: ReleaseReview | None = None  # None if it could not run, which is a refusal, too
        self._warnings: list[str] = []  # a later deploy only counts these; the machines' thread appends, too
        self._lasting: list[str] = []  # warnings that each deploy prints
        self._needs_env_file = False  # True if a warning advises a variable in that file
        self._next_runs: list[str] = []  # a line for each scheduled command

    def run(self, stack: ExitStack | None, *, is_new_site: bool) -> None:
        """Check the site and the machines at the same time. With a `stack`, lock the machines until it closes."""
        cluster = self._cluster
        refusals = self.refusals
        requirements = None
        machine_checks = None  # stays None if the connection fails
        with refusals.collecting():
            requirements = find_requirements(self._file.project)
        with refusals.collecting():
            cluster.connect(stack)
            self._check_names()
            machine_checks = _MachineChecks(
                dropping=run_in_thread(lambda: firewalls.find_dropping(cluster)),
                preflight=run_in_thread(lambda: preflight.check_all(cluster, requirements, self._warnings.append)),
            )
            self._read_deployed()
        with refusals.collecting():
            self._check_site(requirements, is_new_site=is_new_site)
        if machine_checks is not None:
            self._finish(machine_checks)

    def _read_deployed(self) -> None:
        newest = self._cluster.newest
        if newest is not None and preflight.has_domain(self._cluster, newest):
            self.deployed_release = newest.read_release(newest.facts.current)
            self.deployed = DeployedSecrets.read(newest, self.deployed_release)

    def _finish(self, machine_checks: _MachineChecks) -> None:
        """Wait for the checks of the machines, and run those that need both the machines and the site."""
        refusals = self.refusals
        with refusals.collecting():
            self._check_ipv6()
        with refusals.collecting():
            self._check_port_80(machine_checks.dropping.result())
        with refusals.collecting():
            machine_checks.preflight.result()
            self.dns.check()
        with refusals.collecting():
            self._check_times(self.builder.site.schedule if self.builder else {})

    def _check_site(self, requirements: Requirements | None, *, is_new_site: bool) -> None:
        # After a failed connection, a machine may be neither absent nor have facts.
        have_all_answered = not self._cluster.absent and all(node.facts.os for node in self._cluster.machines)
        is_first = self.deployed is None and (is_new_site or have_all_answered)
        if self._loaded.stand_ins and self.deployed is None and not is_first:
            # The machines that do not answer may have the variables that this computer lacks.
            return
        environment = self._environment(self.deployed)
        self.builder = self._review_release(requirements, environment, is_first_deploy=is_first)

    def report(self, *, shows_all: bool) -> None:
        """Print the warnings. Unless `shows_all`, only count those that the deployed release had, too."""
        if self.refusals and self._console.verbosity < 2:
            # The warnings would bury the errors at each attempt.
            if count := len(self._warnings) + len(self._lasting):
                self._console.note(f"{count} warning{pluralize(count)}, which --verbosity 2 shows.")
            return
        known = self.deployed_release.known_warnings if self.deployed_release and not shows_all else ()
        new = [text for text in self._warnings if digest(text) not in known]
        for text in (*new, *self._lasting):
            self._console.note(f"Warning: {self.without_unwritten_file(text)}")
        if self.deployed is None and self._needs_env_file and not self._has_env_file():
            env_file = self._cluster.deploy.env_file
            self._console.note(f"There is no {env_file} yet. If you create it, add it to .gitignore.")
        count = len(self._warnings) - len(new)
        if count:
            self._console.note(f"{count} known warning{pluralize(count)}, which --dry-run shows.")
        for text in self._next_runs:
            self._console.note(text)

    @property
    def known_warnings(self) -> list[str]:
        """The digests that the new release stores, so that the next deploy can only count these warnings."""
        return sorted(map(digest, self._warnings))

    def find_pending(self, **arguments: object) -> dict[str, Any]:
        """Return the result of the task `find_pending` in the copy of the release. This needs a `builder`."""
        assert self._review is not None
        return self._review.loader.find_pending(**arguments)

    def find_local_data(self) -> LocalData | None:
        """Return the data that a first deploy could copy. This needs a `builder`."""
        assert self.builder is not None
        assert self._review is not None
        assert self._review.description is not None
        return LocalData.find(self.builder.site, self.builder.root, self._review.description.replicated)

    def _has_env_file(self) -> bool:
        return exists(self._cluster.deploy.environment_path(self._file.project))

    def without_unwritten_file(self, text: str) -> str:
        """Replace the name of the settings file while that is not written. The owner would create it otherwise.

        The checks cannot choose the words themselves, because their refusals decide whether the file is written.
        """
        path = self._file.path
        return text if exists(path) else text.replace(path.name, "the generated settings")

    def _check_names(self) -> None:
        for machine in self._cluster.machines:
            if machine.name not in RESERVED_NAMES:
                continue
            problem = f'LITEFS_DEPLOY["MACHINES"]: {machine.name!r} is also the name of a file in each release.'
            if machine.facts.current:
                # Machine format 6 and older could deploy some of these names.
                self._lasting.append(f"{problem} Add a machine with another name, and remove this one.")
            else:
                self.refusals.add(f"{problem} Choose another name, like '{machine.name}1'.")

    def _check_ipv6(self) -> None:
        """Refuse a new machine with IPv6, if the first deploy has chosen a BIND_ADDRESS for IPv4."""
        if self.builder is None or self.builder.site.node_settings.get('LITEFS["BIND_ADDRESS"]') != "0.0.0.0":
            return
        for machine in self._cluster.machines:
            if not machine.facts.current and ":" in machine.address:
                self.refusals.add(
                    f"{machine} has an IPv6 address, but the nodes listen only on IPv4. Add "
                    f'LITEFS["BIND_ADDRESS"] = "::" at the end of {self._file.path.name}.',
                    needs_settings_file=True,
                )

    def _check_port_80(self, dropping: Sequence[Machine]) -> None:
        """Refuse machines whose firewall drops port 80.

        A deployed site may have its certificates, and must be able to ship a fix. So it only gets a warning.
        """
        if self.builder is None:
            return
        report = self._lasting.append if self._cluster.newest else self.refusals.add
        for machine in dropping:
            values = {"site": self.builder.site, "deploy": self._cluster.deploy, "node": machine.name}
            caddyfile = render(self._file.project, "public.Caddyfile", values)
            if problem := firewalls.describe_drop(machine, caddyfile):
                report(problem)

    def _check_times(self, schedule: Mapping[str, str]) -> None:
        """Check the times of SCHEDULE on a machine, because this computer may lack systemd."""
        if not schedule or not self._cluster.data_nodes:
            return
        lines = self._cluster.data_nodes[0].ask("explain_times", *schedule.values()).splitlines()
        for (command, when), line in zip(schedule.items(), lines, strict=False):
            if line.rstrip().endswith(" invalid"):  # `explain_times` in machine.sh adds this word after an error
                self.refusals.add(
                    f"""LITEFS_DEPLOY["SCHEDULE"]: {when!r} is not a valid time. Use the format of systemd.time(7), """
                    "like 'daily' or 'Mon 04:00'."
                )
            elif found := parse_next_run(line):
                local = found.astimezone(timezone.get_default_timezone())
                self._next_runs.append(f'"{command}" runs next on {local:%a %Y-%m-%d %H:%M %Z}.')
            elif "Next elapse: never" in line:
                self._lasting.append(f'"{command}" never runs, because {when!r} has no time in the future.')

    def _environment(self, deployed: DeployedSecrets | None) -> Mapping[str, str]:
        """Return this computer's variables, or without a file those of the last deploy."""
        path = self._cluster.deploy.environment_path(self._file.project)
        old = deployed.variables if deployed else {}
        if not exists(path):
            if old:
                self._console.note(
                    f"This computer has no {path.name}, so the machines keep their variables. "
                    "`litefs_deploy get-secrets` writes that file again."
                )
            return old
        with self.refusals.collecting():
            check_not_committed(path)
        with self.refusals.collecting():
            read_environment_file(path, old, self._warnings.append)
        return readable_variables(path)

    def _review_release(
        self, requirements: Requirements | None, environment: Mapping[str, str], *, is_first_deploy: bool
    ) -> ReleaseBuilder | None:
        """Check the site as the machines will load it. Return its release's builder, or None if it does not load."""
        file = self._file
        project = Project(
            directory=file.project,
            root=requirements.root if requirements else file.project,
            deployment=file.name,
            file=file.path.name,
            deploy=self._cluster.deploy,
            loaded=self._loaded,
            foreign=[file.project / Path(other.env_file).expanduser() for other in file.others()],
        )
        review = ReleaseReview(project, file.text, environment, self._temporary)
        review.run(self.refusals, requirements, has_several_processes=self._has_several_processes(environment))
        self._review = review
        if review.secret_key == "":
            self.refusals.add(f"SECRET_KEY is empty. In {project.deploy.env_file}, give it a value or remove its line.")
        self._warnings += review.warnings
        findings = [*review.findings, *self._check_key(review, environment)]
        self._sort_findings(findings, is_first_deploy=is_first_deploy)
        return ReleaseBuilder(review.site, requirements, review.files) if review.site and requirements else None

    def _has_several_processes(self, environment: Mapping[str, str]) -> bool:
        deploy = self._cluster.deploy
        # As in gunicorn.conf.py-tpl, each core has a worker.
        cores = max((machine.facts.cores for machine in self._cluster.data_nodes), default=0)
        workers = environment.get("WEB_CONCURRENCY") or str(cores)
        return len(deploy.data_nodes) > 1 or bool(deploy.workers) or workers != "1"

    def _check_key(self, review: ReleaseReview, environment: Mapping[str, str]) -> Iterator[Finding]:
        is_silenced = "litefs_django.W116" in self._loaded.values.get("SILENCED_SYSTEM_CHECKS", ())
        has_backup = review.site is not None and "backup" in review.site.extras
        if has_backup and review.secret_key not in environment.values() and not is_silenced:
            yield Finding(
                "W116",
                "Only the machines have the site's SECRET_KEY. After their loss, the backup returns the data, but all "
                "users are logged out, and signed or encrypted data is unreadable.",
                f'After the deploy, get the key with "manage.py litefs_deploy secret-key". Set it as SECRET_KEY in '
                f"{self._cluster.deploy.env_file}, and keep a copy of that file.",
                needs_env_file=True,
            )

    def _sort_findings(self, findings: Sequence[Finding], *, is_first_deploy: bool) -> None:
        """Add each finding to the refusals or to the warnings."""
        findings = causes_first(findings, is_first_deploy=is_first_deploy)
        stopping = [finding for finding in findings if finding.stops(is_first_deploy=is_first_deploy)]
        warnings = [finding for finding in findings if finding not in stopping]
        self._warnings.extend(map(str, warnings))
        self._needs_env_file = any(finding.needs_env_file for finding in warnings)
        # The upgrade from machine format 3 must go through: until then, each deploy with it deletes the site's files.
        if any(node.facts.generation and not node.facts.keeps_files for node in self._cluster.machines):
            self._lasting += [f"{found}\n\tLater deploys stop until you fix or silence this." for found in stopping]
        elif stopping:
            silenced = [*self._loaded.values.get("SILENCED_SYSTEM_CHECKS", ()), stopping[0].id]
            self.refusals.add(*map(str, stopping), needs_settings_file=True)
            self.refusals.preface = (
                f"The checks have found problems. If one does not apply to your site, silence its id in "
                f"{self._file.path.name}, like this: SILENCED_SYSTEM_CHECKS = {json.dumps(silenced)}"
            )
            if not self._has_env_file():
                self.refusals.preface += f"\nIf you create {self._cluster.deploy.env_file}, add it to .gitignore."

    def check_secrets(self, *, has_consent: bool) -> None:
        """Name the variables that change, and ask before one is lost."""
        if self.builder is None or self._review is None or self.deployed is None:
            return
        secret_key = self._review.secret_key
        deployed = self.deployed
        new = self.builder.site.environment
        console = self._console
        env_file = self._cluster.deploy.env_file
        key_names = [variable for variable, value in new.items() if value == secret_key]
        changed = deployed.changed(new)
        if secret_key == deployed.variables.get("SECRET_KEY", deployed.generated_key):
            # The owner has copied the machines' key into the file, as W116 advises.
            changed = [name for name in changed if name in deployed.variables or name not in key_names]
        if changed:
            console.note(f"{env_file} changes these variables: {', '.join(changed)}")
        if losses := deployed.losses(new, key_names):
            problem = f"{env_file} may be an old file. It would {'; and '.join(losses)}."
            if has_consent:
                console.note(f"Warning: {problem}")
            elif self.refusals or not console.agrees(f"{problem}\nDeploy nevertheless"):
                self.refusals.add(
                    f"{problem} Correct the file, or move it away to keep the machines' variables. If the change is "
                    "intended, add --replace-secrets."
                )
