"""One deployment of a site, such as production: its settings file, and the locks on its machines."""

import copy
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from litefs_django.deploy import layout
from litefs_django.deploy.commands import interruption
from litefs_django.deploy.common.fix import Fix
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines import preflight
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.destinations import check_destinations
from litefs_django.deploy.project.first_settings import FirstArguments
from litefs_django.deploy.project.loading import Loader
from litefs_django.deploy.project.settings_file import (
    PRODUCTION,
    SettingsFile,
    check_same_site,
    check_variables,
    choose_deployment,
)
from litefs_django.deploy.review.first_fix import generate_settings


class Deployment:
    """Loads and checks the settings in `file`. For a first deploy, it generates them from the `first` arguments.

    `temporary` is a directory that lasts as long as the command. `is_named` is True if the user has chosen the file
    with --deployment. With `is_dry_run`, it does not ask who may read the uploads.
    """

    def __init__(
        self,
        file: SettingsFile,
        first: FirstArguments | None,
        console: Console,
        temporary: Path,
        *,
        is_named: bool,
        is_dry_run: bool = False,
    ) -> None:
        self.console = console
        self.temporary = temporary
        self.is_new_site = first is not None
        self.is_saved = bool(file.text)  # False while the generated settings are only in memory
        self.checkout = Loader.for_checkout(file.project, temporary)
        self.fix = Fix()  # what the generated settings add for this site
        self._is_named = is_named

        if first is not None:
            if not file.text:
                first.check_one_domain()
            check_destinations(first.as_settings().machines)
            console.announce(first.as_settings().domains[0], file.path.name)
        if file.text:
            settings, self.loaded = file.load(self.checkout)
        elif first is not None:
            file, settings, self.loaded, self.fix = generate_settings(
                file, first, self.checkout, console, is_dry_run=is_dry_run
            )
        else:
            raise _as_missing_settings(file)
        self.file = file

        check_same_site(file, settings)
        if first is None:
            check_destinations(settings.machines)
            if not is_named:
                check_variables(file, self.loaded)
            console.announce(settings.domains[0], file.path.name)
        else:
            first.check_matches(file, settings, self.loaded)
        if file.name != PRODUCTION or first is not None:
            file.check_separate(settings, self.loaded, self.checkout)
        self.cluster = Cluster(settings, console)

    @property
    def project(self) -> Path:
        """The directory of manage.py."""
        return self.file.project

    @property
    def environment_path(self) -> Path:
        return self.cluster.deploy.environment_path(self.project)

    def replace_settings(self, file: SettingsFile) -> None:
        """Write changed settings, with the line ends that the file has. Only `reloaded` then uses them."""
        if file.text != self.file.text:
            newline = "\r\n" if b"\r\n" in file.path.read_bytes() else "\n"
            file.path.write_text(file.text, "utf-8", newline=newline)
            self.console.note(f"Changed {file.path}. Commit it.")

    def reloaded(self) -> Deployment:
        """Return this deployment with the file as it is now, and the empty temporary directory that a deploy needs."""
        file = choose_deployment(self.project, self.file.name if self._is_named else None)
        directory = Path(tempfile.mkdtemp(dir=self.temporary))
        return Deployment(file, None, self.console, directory, is_named=self._is_named)

    def beside(self, file: SettingsFile) -> Deployment:
        """Return another deployment of this project, for a command that reads from it."""
        console = copy.copy(self.console)
        console.options = [f"--deployment={file.name}"]
        directory = Path(tempfile.mkdtemp(dir=self.temporary))
        return Deployment(file, None, console, directory, is_named=True)

    @contextmanager
    def locks(self) -> Iterator[ExitStack]:
        """Yield the stack for the locks. Add the unfinished operation and its fix to an error in the block."""
        try:
            with ExitStack() as stack:
                yield stack
        except KeyboardInterrupt:
            interruption.report_outage(self.cluster, self.console)
            raise
        except DeployError as error:
            unfinished = self.cluster.unfinished
            if unfinished or interruption.is_lost_connection(error):
                interruption.report_outage(self.cluster, self.console)
            if unfinished:
                raise DeployError(f"{error}\n{unfinished.message} {unfinished.hint}") from error
            raise

    @contextmanager
    def locked(self, word: str) -> Iterator[None]:
        """Lock the deployed machines for this subcommand, and check that it may run."""
        with self.locks() as stack:
            self.check_operation(word, stack)
            yield

    def check_operation(self, word: str, stack: ExitStack | None) -> None:
        """Connect, and raise DeployError unless this subcommand may run. A `stack` locks the machines."""
        cluster = self.cluster
        with self.console.step("Checking the machines"):
            deployed = preflight.connect_to_deployed(cluster, stack)
            for machine in list(cluster.machines):
                if machine not in deployed:
                    cluster.give_up(machine, Unreachable(f"{machine} does not run this site yet. Deploy first."))
            preflight.check_operation(cluster, word)
            preflight.check_upgraded(cluster.machines)
            cluster.read_status()

    def check_rollback(self, stack: ExitStack | None) -> None:
        """Like `check_operation`, with the checks of a deploy: a rollback also installs on new machines."""
        with self.console.step("Checking the machines"):
            self.cluster.connect(stack)
            preflight.check_machines(self.cluster)
            preflight.check_upgraded(self.cluster.machines)
        if self.cluster.newest is not None:
            self.note_machines("When it is back, `litefs_deploy status` names the next step. Or replace it.")

    def note_machines(self, advice: str = "Deploy again when it is back, or replace it.") -> None:
        """Name the machines that do not answer. Before the first deploy, name the ports to open."""
        note = self.console.note
        for machine, error in self.cluster.absent.items():
            note(f"{error}\nContinuing without {machine.name}. {advice}")
        if self.cluster.newest is None:
            ports = "80 and 443 for visitors"
            if len(self.cluster.deploy.machines) > 1:
                ports += f", and {layout.NODE_PORTS[0]} to {layout.NODE_PORTS[-1]} between the machines"
            note(f"Open these TCP ports: {ports}.")
            if self.cluster.deploy.balancer and not self.cluster.layout.IS_FIRST:
                note(f"Let the balancer's health check send the Host {self.cluster.deploy.domains[0]}.")


def _as_missing_settings(file: SettingsFile) -> DeployError:
    others = "".join(f"\nFor {other.path.name}, use --deployment {other.name}." for other in file.others())
    option = "" if file.name == PRODUCTION else f" --deployment {file.name}"
    return DeployError(
        f"There is no {file.path.name} yet. The first time, name the domain and the machines:\n"
        f"manage.py litefs_deploy example.com root@203.0.113.1 root@203.0.113.2 root@203.0.113.3{option}{others}"
    )
