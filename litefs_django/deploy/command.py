"""The steps of litefs_deploy from its arguments to the start of the rollout."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from litefs_django._litefs.system.paths import exists
from litefs_django.checks.local_data_scan import local_data_warnings
from litefs_django.deploy import first_settings, installing, layout, preflight
from litefs_django.deploy.cluster import Cluster
from litefs_django.deploy.console import Console
from litefs_django.deploy.environment_file import as_shell, check_not_committed
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.local_data import LocalData
from litefs_django.deploy.machine import resolve_destination
from litefs_django.deploy.packing.release import ReleaseBuilder
from litefs_django.deploy.packing.requirements import find_requirements
from litefs_django.deploy.rollout import Rollout
from litefs_django.deploy.site import Site, inspect_site

_MODULE = f"{layout.SETTINGS_MODULE}.py"


@dataclass(frozen=True, kw_only=True)
class FirstArguments:
    """The arguments from which the settings module is written."""

    domain: str
    machines: Sequence[str]
    witness: str | None
    backup: str | None
    balancer: bool


class Deployment:
    """`manage` is the path of manage.py. `_new_module` is the text of a settings module that is not saved yet."""

    def __init__(self, manage: Path, console: Console, first: FirstArguments | None) -> None:
        self._console = console
        self._path = manage.with_name(_MODULE)
        self._new_module: str | None = None
        if first is None and not exists(self._path):
            raise DeployError(
                f"There is no {_MODULE} yet. The first time, name the domain and the machines:\n"
                "manage.py litefs_deploy example.com root@203.0.113.1 root@203.0.113.2 root@203.0.113.3"
            )
        wanted = first and first_settings.from_arguments(
            first.domain, first.machines, first.witness, balancer=first.balancer
        )
        if first and wanted and not exists(self._path):
            uses_ipv6 = any(map(_has_only_ipv6, wanted.machines.values()))
            self._new_module = first_settings.settings_module(manage.parent, wanted, first.backup, uses_ipv6=uses_ipv6)
        self.site = site = inspect_site(manage, self._new_module)
        if (
            first
            and wanted
            and not (
                (wanted.domains[0], wanted.machines) == (site.deploy.domains[0], site.deploy.machines)
                and first.backup in (None, site.node_settings['LITEFS["BACKUP"]'])
                and first.balancer <= site.deploy.balancer
            )
        ):
            raise DeployError(
                f"{self._path} differs from these arguments. Edit the file, and run litefs_deploy without them."
            )
        self.cluster = Cluster(site.deploy, console)

    def deploy(self, *, is_dry_run: bool, copies_data: bool | None, keeps_serving: bool) -> None:
        site, cluster, console = self.site, self.cluster, self._console
        if site.errors:
            raise DeployError(
                "The site's checks have found errors in the settings for the machines:\n"
                + "".join(f"{error}\n" for error in site.errors)
                + f"These settings have DEBUG = False, and the domains in ALLOWED_HOSTS. Put environment variables for "
                f"them into {site.deploy.env_file}, and add that file to .gitignore."
            )
        if site.environment is not None:
            check_not_committed(site.project / Path(site.deploy.env_file).expanduser())
        requirements = find_requirements(site.project)
        if is_dry_run:
            self._print_files(ReleaseBuilder(site, requirements))
        with ExitStack() as stack:
            with console.step("Checking the machines"):
                cluster.connect(None if is_dry_run else stack)
                preflight.check_machines(cluster)
                preflight.check_python(cluster, requirements)
                preflight.check_domains(cluster, console)
            self._note_absent()
            if is_dry_run or cluster.newest is None:
                self._print_advice(has_requirements=bool(requirements.source))
            if is_dry_run:
                console.note("Nothing was changed.")
                return
            data = self._choose_data(copies_data)
            if self._new_module is not None:
                self._path.write_text(self._new_module, "utf-8")
                console.note(f"Wrote {self._path}. Commit it, and from now on run litefs_deploy without arguments.")
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            secrets, archive = installing.cluster_secrets(cluster), directory / "release.tar.gz"
            with console.step("Packing the release"):
                release = ReleaseBuilder(site, requirements).write(
                    archive, self._environment(), secrets["LITEFS_SECRET"]
                )
            installing.claim_machines(cluster, secrets)
            Rollout(cluster, console, directory).deploy(release, archive, data, keeps_serving=keeps_serving)

    def roll_back(self) -> None:
        with ExitStack() as stack:
            with self._console.step("Checking the machines"):
                self.cluster.connect(stack)
                preflight.check_machines(self.cluster)
            self._note_absent()
            if self.cluster.newest is not None:
                installing.claim_machines(self.cluster, installing.cluster_secrets(self.cluster))
            Rollout(self.cluster, self._console, Path(stack.enter_context(tempfile.TemporaryDirectory()))).roll_back()

    def _note_absent(self) -> None:
        for machine, error in self.cluster.absent.items():
            self._console.note(
                f"{error}\nContinuing without {machine.name}. Deploy again when it is back, or replace it."
            )

    def _environment(self) -> str:
        """Return this computer's variables, or without a file those of the last deploy."""
        newest = self.cluster.newest
        if self.site.environment is not None or newest is None:
            return as_shell(self.site.environment or {})
        kept = newest.call("release_file", newest.facts["current"], "environment").decode()
        if kept:
            self._console.note(
                f"This computer has no {self.site.deploy.env_file}, so the machines keep their variables."
            )
        return kept

    def _choose_data(self, copies_data: bool | None) -> LocalData | None:
        data = LocalData.find(self.site)
        if self.cluster.newest is not None:
            if copies_data:
                self._console.note("--copy-data has no effect: the site is deployed, and keeps its data.")
            return None
        if data is None and copies_data:
            raise DeployError("--copy-data: this computer has no database that contains data. Remove the option.")
        if data is not None and copies_data is None:
            if not self._console.is_interactive:
                raise DeployError(f"Add --copy-data to start with {data}, or --no-copy-data to start without.")
            copies_data = self._console.ask(f"Copy {data} to the machines")
        return data if copies_data else None

    def _print_advice(self, *, has_requirements: bool) -> None:
        site = self.site
        advice = list(site.warnings)
        if len(site.deploy.data_nodes) > 1:
            # Warnings with an id depend on settings that the machines do not use.
            advice += [f"{each.msg}\n\tHINT: {each.hint}" for each in local_data_warnings() if not each.id]
        advice += _own_advice(site, has_requirements=has_requirements)
        for text in advice:
            self._console.note(f"Warning: {text}")
        between = f", and {layout.RELAY_PORT} and {layout.PROXY_PORT} between the machines"
        self._console.note(f"Open these TCP ports: 80 and 443 for visitors{between * (len(site.deploy.machines) > 1)}.")

    def _print_files(self, builder: ReleaseBuilder) -> None:
        files = builder.rendered if self._new_module is None else {_MODULE: self._new_module, **builder.rendered}
        files["environment (without the values)"] = "".join(f"{name}\n" for name in self.site.environment or ())
        files["files of the project"] = "".join(f"{name.removeprefix('site/')}\n" for name in builder.files)
        for name, text in files.items():
            self._console.note(f"==> {name} <==\n{text}\n")


def _own_advice(site: Site, *, has_requirements: bool) -> Iterator[str]:
    if not has_requirements:
        yield "The project has no requirements.txt, pyproject.toml or uv.lock. The machines get only Django."
    if "backup" not in site.extras:
        yield f'The site has no backup. Set LITEFS["BACKUP"] in {_MODULE}.'
    if site.deploy.public_uploads:
        yield f'Everyone who has the URL of an uploaded file can read it. See "PUBLIC_UPLOADS" in {_MODULE}.'


def _has_only_ipv6(destination: str) -> bool:
    with suppress(Unreachable):  # reported later
        return ":" in resolve_destination(destination)
    return False
