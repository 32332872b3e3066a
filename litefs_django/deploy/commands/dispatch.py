"""Runs the function of a subcommand, or of a deploy.

Like the `handle` of a Django command, each function gets all options, and names its own ones as keywords. Its
first parameter is positional, because one of the options is called `deployment`, too.
"""

import json
import shlex
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import Any

from django.core.management.base import CommandError

from litefs_django.deploy.commands import (
    copying_production,
    download,
    getting_secrets,
    logs,
    maintenance,
    managing,
    releases,
    removing,
    replacing,
    sending_secrets,
    shipping,
    status,
    uninstalling,
    upgrade_os,
)
from litefs_django.deploy.commands.arguments import quoted
from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.commands.dry_run import plan_restore, plan_rollback, print_plan
from litefs_django.deploy.commands.interruption import Terminated, describe_interruption, interrupting_on_sigterm
from litefs_django.deploy.commands.restoring import Restore, list_copies
from litefs_django.deploy.common import tracebacks
from litefs_django.deploy.common.intent import DEPLOY
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.project.first_settings import FirstArguments
from litefs_django.deploy.project.settings_file import PRODUCTION, choose_deployment
from litefs_django.deploy.rollout.final_check import settle
from litefs_django.deploy.rollout.rollback import roll_back
from litefs_django.deploy.rollout.steps import Choices


def run(console: Console, options: dict[str, Any], project: Path) -> None:
    """Run the subcommand in `options` for the project in this directory. Turn its errors into CommandError."""
    word = options["subcommand"]
    try:
        with interrupting_on_sigterm(), tempfile.TemporaryDirectory() as temporary:
            file = choose_deployment(project, options["deployment"])
            console.options = choosing_options(file.name, options)
            console.accepts_data_loss = options["accept_data_loss"]
            first = _first_arguments(options)
            directory = Path(temporary).resolve()
            deployment = Deployment(
                file, first, console, directory, is_named=bool(options["deployment"]), is_dry_run=options["dry_run"]
            )
            FUNCTIONS[word](deployment, **options)
    except Terminated:
        raise _as_error(console, describe_interruption(console), returncode=143) from None
    except KeyboardInterrupt:
        if word != "logs":  # Ctrl-C is their normal end
            raise _as_error(console, describe_interruption(console), returncode=130) from None
    except DeployError as error:
        message = str(error) if options["verbosity"] > 1 else tracebacks.shorten(str(error))
        raise _as_error(console, message) from error
    except OSError as error:
        raise CommandError(f"{error.filename or 'This computer'}: {error.strerror or error}.") from error


def _as_error(console: Console, message: str, returncode: int = 1) -> CommandError:
    """Return the error, and name this deployment's options: a command that a machine suggests lacks them."""
    if console.options:
        message += f"\nThis command had {shlex.join(console.options)}. Without that, one may act on another site."
    return CommandError(message, returncode=returncode)


def choosing_options(name: str, options: dict[str, Any]) -> list[str]:
    """Return the options with which another command acts on this deployment. The settings alone may have chosen it."""
    choice = []
    if name != PRODUCTION or options["deployment"]:
        choice.append(f"--deployment={name}")
    if options["settings"]:
        choice.append(f"--settings={options['settings']}")
    return choice


def _first_arguments(options: dict[str, Any]) -> FirstArguments | None:
    """Return the domain and the machines of a first deploy, or None if the user has named none."""
    values = {field.name: options[field.name] for field in fields(FirstArguments)}
    if not any(values.values()):
        return None
    if options["subcommand"] != DEPLOY:
        raise CommandError(f"{quoted(options['subcommand'])} takes the machines from litefs_settings.py.")
    if not options["machines"]:
        example = f', like LITEFS_DEPLOY["DNS"] = {json.dumps(options["dns"])}' if options["dns"] else ""
        raise CommandError(
            f"Name the domain, and then the machines. Later, change these values in litefs_settings.py{example}."
        )
    return FirstArguments(**values)


def _deploy(deployment: Deployment, /, *, dry_run: bool, **options: Any) -> None:
    choices = Choices(**{field.name: options[field.name] for field in fields(Choices)})
    if dry_run:
        shipping.plan(deployment, choices)
    else:
        shipping.deploy(deployment, choices)


def _status(deployment: Deployment, /, **options: Any) -> None:
    _exit_on_failure(status.show_status(deployment.cluster, deployment.console))


def _logs(deployment: Deployment, /, *, node: str | None, **options: Any) -> None:
    selection = logs.Selection.parse(options["since"], options["until"], options["lines"])
    logs.show_logs(deployment.cluster, deployment.console, node, selection, follows=sys.stdout.isatty())


def _manage(deployment: Deployment, /, *, command: list[str], node: str | None, **options: Any) -> None:
    _exit_on_failure(managing.manage(deployment.cluster, command, node))


def _rollback(deployment: Deployment, /, *, dry_run: bool, replace_secrets: bool, **options: Any) -> None:
    if dry_run:
        deployment.check_rollback(None)
        print_plan(deployment.cluster, deployment.console, plan_rollback(deployment.cluster, deployment.temporary))
        return
    with deployment.locks() as stack:
        deployment.check_rollback(stack)
        roll_back(deployment.cluster, deployment.console, deployment.temporary, replaces_secrets=replace_secrets)


def _restore(deployment: Deployment, /, *, moment: str, dry_run: bool, replace_secrets: bool, **options: Any) -> None:
    cluster = deployment.cluster
    if not moment:
        list_copies(cluster, deployment.console)
        return
    if dry_run:
        deployment.check_operation("restore", None)
        restore = Restore(cluster, deployment.console, moment, deployment.temporary)
        print_plan(cluster, deployment.console, plan_restore(cluster, restore, deployment.temporary))
        return
    with _maintaining(deployment, "restore"):
        restore = Restore(cluster, deployment.console, moment, deployment.temporary, deployment.console.options)
        restore.run(replaces_secrets=replace_secrets)


def _restore_files(deployment: Deployment, /, *, paths: list[str], at: str | None, **options: Any) -> None:
    if not at:
        raise CommandError("Add a moment at which the files existed, like --at '2026-12-24 17:59:30'.")
    _exit_on_failure(managing.manage(deployment.cluster, ["litefs_files", "restore", f"--at={at}", "--", *paths]))


def _download(deployment: Deployment, /, *, path: str, **options: Any) -> None:
    with deployment.locked("download"):
        if path:
            download.download(deployment.cluster, deployment.console, Path(path))
        else:
            download.download_for_development(deployment.cluster, deployment.console, deployment.project)


def _copy_production(deployment: Deployment, /, **options: Any) -> None:
    copying_production.check_target(deployment)
    with _maintaining(deployment, copying_production.WORD):
        copying_production.copy_production(deployment)


def _stop(deployment: Deployment, /, *, name: str, **options: Any) -> None:
    with deployment.locked("stop"):
        maintenance.stop(deployment.cluster, deployment.console, name)


def _restart(deployment: Deployment, /, *, name: str, **options: Any) -> None:
    with _maintaining(deployment, "restart"):
        maintenance.restart(deployment, name)


def _remove(deployment: Deployment, /, *, names: list[str], **options: Any) -> None:
    removing.remove(deployment, list(dict.fromkeys(names)))
    if options["update_requirements"]:
        _deploy(deployment.reloaded(), **options)


def _abandon_lost(deployment: Deployment, /, **options: Any) -> None:
    removing.abandon_lost(deployment)
    if options["update_requirements"]:
        _deploy(deployment.reloaded(), **options)


def _maintain(function: Callable[..., None], deployment: Deployment, /, *, subcommand: str, **options: Any) -> None:
    with _maintaining(deployment, subcommand):
        function(deployment.cluster, deployment.console, **options)


@contextmanager
def _maintaining(deployment: Deployment, word: str) -> Iterator[None]:
    """Lock the machines for a subcommand that should leave all nodes running. Afterwards, report their health."""
    with deployment.locked(word):
        yield
        settle(deployment.cluster)
        code = status.show_status(deployment.cluster, deployment.console)
    _exit_on_failure(code)


def _exit_on_failure(code: int) -> None:
    """Exit without a CommandError, because the output has the reason already."""
    if code:
        sys.exit(code)


FUNCTIONS: dict[str, Callable[..., None]] = {
    DEPLOY: _deploy,
    "status": _status,
    "releases": releases.list_releases,
    "logs": _logs,
    "manage": _manage,
    "rollback": _rollback,
    "restore": _restore,
    "restore-files": _restore_files,
    "download": _download,
    "copy-production": _copy_production,
    "shrink": partial(_maintain, maintenance.shrink),
    "secret-key": getting_secrets.print_secret_key,
    "send-secrets": sending_secrets.send_secrets,
    "get-secrets": getting_secrets.get_secrets,
    "stop": _stop,
    "restart": _restart,
    "resync": partial(_maintain, maintenance.resync),
    "replace": replacing.replace_machines,
    "remove": _remove,
    "uninstall": uninstalling.uninstall,
    "upgrade-os": partial(_maintain, upgrade_os.update),
    "change-cluster-secret": partial(_maintain, maintenance.change_secret),
    "abandon-lost": _abandon_lost,
}
