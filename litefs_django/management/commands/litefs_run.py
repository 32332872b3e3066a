"""`manage.py litefs_run [OPTIONS] -- CMD ...`: run a node of the cluster."""

import os
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any, NoReturn

from django.core.management.base import CommandError, CommandParser

from litefs_django.checks.configuration import refuse_disabled_node
from litefs_django.checks.starting import check_role, run_system_checks, secret_key_hashes
from litefs_django.conf import site_conf
from litefs_django.conf.required import disabled_message
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.data.moments import parse_moment
from litefs_django.management.base import LiteFSCommand
from litefs_django.management.windows import refuse_litefs_on_windows
from litefs_django.system.errors import SettingsError

_NEWEST = "newest"


class Command(LiteFSCommand):
    """Reads and checks the settings, then replaces this process by the supervisor, which does not load the project."""

    help = "Runs LiteFS and, when it is in sync, the application server. Exits with the server's exit code."

    def create_parser(self, prog_name: str, subcommand: str, **kwargs: Any) -> CommandParser:
        usage = "%(prog)s [--restore [TIME]] [--migrate] [--on-primary CMD ...] [OPTIONS] -- CMD ..."
        parser = super().create_parser(prog_name, subcommand, usage=usage, **kwargs)
        original_error = parser.error

        def error(message: str) -> NoReturn:
            hint = "" if "--" in sys.argv else '. Put "--" before the command and its options'
            original_error(f"{message}{hint}")

        parser.error = error  # type: ignore[method-assign]
        return parser

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--restore",
            nargs="?",
            const=_NEWEST,
            metavar="TIME",
            help="If the cluster has no data, first restore the backup: the newest state, or the one at this time.",
        )
        parser.add_argument(
            "--migrate",
            action="store_true",
            help="Run litefs_migrate before the application server starts.",
        )
        parser.add_argument(
            "--on-primary",
            action="extend",
            nargs="+",
            default=[],
            metavar="CMD",
            help="A command line, as one argument, to run while this node is the primary.",
        )
        parser.add_argument(
            "--bootstrap",
            action="store_true",
            help="Start without the nodes that do not answer. Only if their disks are lost for good.",
        )
        parser.add_argument(
            "--witness",
            action="store_true",
            help="Only vote: no data and no CMD. LITEFS must declare this node a witness.",
        )
        parser.add_argument("command", nargs="*", metavar="CMD", help="The application server and its arguments.")

    def handle(
        self,
        *,
        restore: str | None,
        migrate: bool,
        on_primary: list[str],
        bootstrap: bool,
        witness: bool,
        command: list[str],
        **options: Any,
    ) -> None:
        commands = [_split(line) for line in on_primary]
        if not command and not witness:
            raise CommandError(
                'The command to run is missing. Example: "manage.py litefs_run -- gunicorn mysite.wsgi".', returncode=2
            )
        migration = _manage(options, "litefs_migrate", "--promote") if migrate else ()
        if not site_conf.is_enabled():
            refuse_disabled_node()
            if witness:
                raise CommandError('--witness needs LiteFS, and LITEFS["ENABLED"] is False.')
            if commands:
                raise CommandError(
                    '--on-primary needs LiteFS, and LITEFS["ENABLED"] is False. Start these commands separately.'
                )
            self._run_without_litefs(command, migration)
        refuse_litefs_on_windows()
        if sys.platform != "linux":
            raise CommandError('LiteFS runs on Linux only. To develop without it set LITEFS["ENABLED"] to False.')
        from litefs_django.supervisor import last_failure
        from litefs_django.supervisor.start.launch import become_supervisor

        with last_failure.recording():
            description = self._prepare(
                options, command, commands, migration, restore=restore, bootstrap=bootstrap, witness=witness
            )
        become_supervisor(description, is_verbose=self.verbosity > 1)

    def _prepare(
        self,
        options: dict[str, Any],
        command: list[str],
        on_primary: list[tuple[str, ...]],
        migration: tuple[str, ...],
        *,
        restore: str | None,
        bootstrap: bool,
        witness: bool,
    ) -> Path:
        """Check the node, and write its configuration. Return the path for `become_supervisor`."""
        from litefs_django.supervisor.processes.secret_keys import write_hashes
        from litefs_django.supervisor.start.launch import prepare, prepare_witness

        try:
            settings = site_conf.read()
            check_role(settings, command, is_witness=witness)
            run_system_checks(settings, self._report, restores=restore is not None)
            alert = _manage(options, "litefs_alerts", "--deliver")
            if witness:
                description = prepare_witness(settings, alert=alert, is_bootstrap=bootstrap, report=self._report)
            else:
                description = prepare(
                    settings,
                    tuple(command),
                    on_primary=on_primary,
                    restore=_recovery(options, settings, restore),
                    migrate=migration,
                    reload=_manage(options, "litefs_reload"),
                    alert=alert,
                    directory_settings=site_conf.settings_for_directories(),
                    is_bootstrap=bootstrap,
                    report=self._report,
                )
                write_hashes(settings.run_path, secret_key_hashes())
        except SettingsError as error:
            raise CommandError(f"The settings are invalid:\n{error}") from error
        except OSError as error:
            raise CommandError(str(error)) from error
        return description

    def _report(self, text: str) -> None:
        self.stderr.write(text, style_func=str)

    def _run_without_litefs(self, command: list[str], migration: tuple[str, ...]) -> NoReturn:
        """Replace this process by the command."""
        self._report(disabled_message())
        if migration:
            code = subprocess.call(migration)
            if code:
                raise CommandError("The migrations failed.", returncode=code)
        self.stdout.flush()
        try:
            if os.name == "nt":  # exec would return to the shell while the command runs
                sys.exit(subprocess.call(command))
            os.execvp(command[0], command)
        except OSError as error:
            raise CommandError(f"{command[0]!r} cannot be started: {error.strerror}.", returncode=127) from error


def _recovery(options: dict[str, Any], settings: LiteFSSettings, at: str | None) -> tuple[str, ...]:
    """Return the command line for --restore."""
    if at is None:
        return ()
    if settings.backup is None:
        raise CommandError('--restore needs LITEFS["BACKUP"]. Set it to the URL of the backup.')
    moment = () if at == _NEWEST else ("--at", parse_moment(at, "--restore", needs_date=True).isoformat())
    return _manage(options, "litefs_recover", *moment)


def _split(line: str) -> tuple[str, ...]:
    try:
        argv = tuple(shlex.split(line))
    except ValueError as error:
        raise CommandError(f"--on-primary {line!r} is not a valid command line: {error}.") from error
    if not argv:
        raise CommandError("--on-primary needs a command.")
    return argv


def _manage(options: dict[str, Any], *arguments: str) -> tuple[str, ...]:
    """Return the command line of another management command, started like this one."""
    script = Path(sys.argv[0])
    is_manage_py = script.suffix == ".py" and script.name != "__main__.py"
    program = [str(script.absolute())] if is_manage_py else ["-m", "django"]
    # Django has put --settings into DJANGO_SETTINGS_MODULE.
    path = ["--pythonpath", options["pythonpath"]] if options.get("pythonpath") else []
    return (sys.executable, *program, *arguments, *path)
