"""Runs the deploy or the subcommand that the options of litefs_deploy name."""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Callable
from dataclasses import fields
from pathlib import Path
from typing import Any

from django.core.management.base import CommandError

from litefs_django.deploy.commands import cluster_secret, download, logs, nodes, shrinking, status, upgrade_os
from litefs_django.deploy.commands.arguments import choose_action, quoted
from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.commands.getting_secrets import get_secrets
from litefs_django.deploy.commands.interruption import Terminated, interrupting_on_sigterm
from litefs_django.deploy.commands.restoring import Restore
from litefs_django.deploy.common import tracebacks
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.project.first_settings import FirstArguments
from litefs_django.deploy.project.settings_file import choose_deployment
from litefs_django.deploy.rollout.final_check import settle


def run(console: Console, options: dict[str, Any], project: Path) -> None:
    """`project` is the directory of manage.py. Raise CommandError."""
    try:
        with interrupting_on_sigterm(), tempfile.TemporaryDirectory() as temporary:
            _run(console, options, project, Path(temporary).resolve())
    except Terminated:
        raise CommandError(_describe_interruption(console), returncode=143) from None
    except KeyboardInterrupt:
        if not options["logs"]:
            raise CommandError(_describe_interruption(console), returncode=130) from None
    except DeployError as error:
        raise CommandError(str(error) if options["verbosity"] > 1 else tracebacks.shorten(str(error))) from error
    except OSError as error:
        raise CommandError(f"{error.filename or 'This computer'}: {error.strerror or error}.") from error


def _describe_interruption(console: Console) -> str:
    if console.may_repeat:
        return "Interrupted. Run the command again to continue."
    return "Interrupted during the last checks. Do not repeat the command, unless `litefs_deploy status` says so."


def _run(console: Console, options: dict[str, Any], project: Path, temporary: Path) -> None:
    action = choose_action(options)
    file = choose_deployment(project, options["deployment"])
    first = _first_arguments(options, action)
    deployment = Deployment(file, first, console, temporary, is_named=bool(options["deployment"]))
    if action == "--move-uploads":
        _move_uploads(deployment, console, options, project, temporary)
        return
    code = _dispatch(action, deployment, console, options, temporary)
    if code:
        sys.exit(code)
    if action and options["update_requirements"]:  # a removal has changed the settings, so they load again
        _run(console, options | {"remove": None, "recover": False}, project, temporary)


def _move_uploads(
    deployment: Deployment, console: Console, options: dict[str, Any], project: Path, temporary: Path
) -> None:
    """Deploy with changed settings. Each deploy loads them again, and needs an empty temporary directory."""

    def deploy() -> None:
        file = choose_deployment(project, options["deployment"])
        directory = Path(tempfile.mkdtemp(dir=temporary))
        Deployment(file, None, console, directory, is_named=bool(options["deployment"])).deploy(
            copies_data=None,
            keeps_serving=False,
            replaces_secrets=options["replace_secrets"],
            updates_requirements=False,
        )

    changed = deployment.with_shared_uploads()
    if not deployment.can_share():
        console.note("The nodes are too old for shared directories. Deploying this version of litefs_django first.")
        deploy()
    deployment.replace_settings(changed)
    deploy()


def _run_unlocked(action: str, deployment: Deployment, console: Console, options: dict[str, Any]) -> int:
    """Return the exit code of a subcommand that takes no lock."""
    match action:
        case "--manage":
            return status.manage(deployment.cluster, options["manage"], options["node"])
        case "--status":
            return status.show_status(deployment.cluster, console)
        case "--logs":
            selection = logs.Selection.parse(options["since"], options["until"], options["lines"])
            logs.show_logs(deployment.cluster, console, options["node"], selection, follows=sys.stdout.isatty())
        case "--secret-key":
            console.note(status.secret_key(deployment.cluster))
        case "--get-secrets":
            get_secrets(deployment.cluster, console, deployment.project)
    return 0


def _dispatch(action: str, deployment: Deployment, console: Console, options: dict[str, Any], temporary: Path) -> int:
    """Return the exit code."""
    match action:
        case "--manage" | "--status" | "--logs" | "--secret-key" | "--get-secrets":
            return _run_unlocked(action, deployment, console, options)
        case _ if options["dry_run"]:
            _plan(action, deployment, options)
        case "--rollback":
            deployment.roll_back(replaces_secrets=options["replace_secrets"])
        case "--remove":
            deployment.remove(list(dict.fromkeys(options["remove"])))
        case "--swap":
            deployment.replace_machines(list(dict.fromkeys(options["swap"])))
        case "--recover":
            deployment.recover()
        case "":
            deployment.deploy(
                copies_data=options["copy_data"],
                keeps_serving=options["keep_serving"],
                replaces_secrets=options["replace_secrets"],
                updates_requirements=options["update_requirements"],
            )
        case _:
            with deployment.locked(action):
                return _operate(action, deployment, console, options, temporary)
    return 0


def _plan(action: str, deployment: Deployment, options: dict[str, Any]) -> None:
    if action == "--rollback":
        deployment.plan_rollback()
    elif action == "--restore":
        deployment.plan_restore(options["restore"])
    else:
        deployment.plan_deploy(
            keeps_serving=options["keep_serving"], updates_requirements=options["update_requirements"]
        )


def _operate(action: str, deployment: Deployment, console: Console, options: dict[str, Any], temporary: Path) -> int:
    """Return the exit code, which shows the health after an operation that should leave all nodes running."""
    cluster = deployment.cluster
    if options["download"]:
        download.download(cluster, console, Path(options["download"]))
    elif action == "--download":
        download.download_for_development(cluster, console, deployment.project)
    elif action == "--stop":
        nodes.stop(cluster, console, options["stop"])
    else:
        choice = [f"--{name}={options[name]}" for name in ("deployment", "settings") if options[name]]
        operations: dict[str, Callable[[], None]] = {
            "--restore": lambda: Restore(cluster, console, options["restore"], temporary, choice).run(
                replaces_secrets=options["replace_secrets"]
            ),
            "--shrink": lambda: shrinking.shrink(cluster, console, options["shrink"] or "default"),
            "--update": lambda: upgrade_os.update(cluster, console),
            "--restart": lambda: nodes.restart(cluster, console, options["restart"]),
            "--resync": lambda: nodes.resync(cluster, console, options["resync"]),
            "--change-secret": lambda: cluster_secret.change(cluster, console),
        }
        operations[action]()
        settle(cluster)
        return status.show_status(cluster, console, is_brief=True)
    return 0


def _first_arguments(options: dict[str, Any], action: str) -> FirstArguments | None:
    values = {each.name: options[each.name] for each in fields(FirstArguments)}
    if not any(value for name, value in values.items() if name != "dry_run"):
        return None
    if action:
        raise CommandError(f"{quoted(action)} takes the machines from litefs_settings.py.")
    if not options["machines"]:
        example = f', like LITEFS_DEPLOY["DNS"] = {json.dumps(options["dns"])}' if options["dns"] else ""
        raise CommandError(
            f"Name the domain, and then the machines. Later, change these values in litefs_settings.py{example}."
        )
    return FirstArguments(**values)
