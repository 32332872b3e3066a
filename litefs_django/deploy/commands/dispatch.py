"""Runs the function of a subcommand, or of a deploy.

Like the `handle` of a Django command, each function gets all options, and names its own ones as keywords.
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import fields
from pathlib import Path
from typing import Any

from django.core.management.base import CommandError

from litefs_django.deploy.commands import (
    cluster_secret,
    download,
    getting_secrets,
    logs,
    managing,
    nodes,
    removing,
    replacing,
    shipping,
    shrinking,
    status,
    upgrade_os,
)
from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.commands.dry_run import plan_restore, plan_rollback, print_plan
from litefs_django.deploy.commands.interruption import Terminated, describe_interruption, interrupting_on_sigterm
from litefs_django.deploy.commands.restoring import Restore
from litefs_django.deploy.commands.subcommands import quoted
from litefs_django.deploy.common import tracebacks
from litefs_django.deploy.common.old_flags import DEPLOY
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.project.first_settings import FirstArguments
from litefs_django.deploy.project.settings_file import choose_deployment
from litefs_django.deploy.rollout.deploying import Choices
from litefs_django.deploy.rollout.final_check import settle
from litefs_django.deploy.rollout.rollback import roll_back


def run(console: Console, options: dict[str, Any], project: Path) -> None:
    """Run the subcommand in `options` for the project in this directory. Turn its errors into CommandError."""
    word = options["subcommand"]
    try:
        with interrupting_on_sigterm(), tempfile.TemporaryDirectory() as temporary:
            file = choose_deployment(project, options["deployment"])
            first = _first_arguments(options)
            site = Deployment(file, first, console, Path(temporary).resolve(), is_named=bool(options["deployment"]))
            FUNCTIONS[word](site, **options)
    except Terminated:
        raise CommandError(describe_interruption(console), returncode=143) from None
    except KeyboardInterrupt:
        if word != "logs":  # Ctrl-C is their normal end
            raise CommandError(describe_interruption(console), returncode=130) from None
    except DeployError as error:
        raise CommandError(str(error) if options["verbosity"] > 1 else tracebacks.shorten(str(error))) from error
    except OSError as error:
        raise CommandError(f"{error.filename or 'This computer'}: {error.strerror or error}.") from error


def _first_arguments(options: dict[str, Any]) -> FirstArguments | None:
    """Return the domain and the machines of a first deploy, or None if the user has named none."""
    values = {field.name: options[field.name] for field in fields(FirstArguments)}
    if not any(value for name, value in values.items() if name != "dry_run"):
        return None
    if options["subcommand"] != DEPLOY:
        raise CommandError(f"{quoted(options['subcommand'])} takes the machines from litefs_settings.py.")
    if not options["machines"]:
        example = f', like LITEFS_DEPLOY["DNS"] = {json.dumps(options["dns"])}' if options["dns"] else ""
        raise CommandError(
            f"Name the domain, and then the machines. Later, change these values in litefs_settings.py{example}."
        )
    return FirstArguments(**values)


def _deploy(site: Deployment, *, dry_run: bool, **options: Any) -> None:
    choices = Choices(**{field.name: options[field.name] for field in fields(Choices)})
    if dry_run:
        shipping.plan(site, choices)
    else:
        shipping.deploy(site, choices)


def _status(site: Deployment, **options: Any) -> None:
    _exit_on_failure(status.show_status(site.cluster, site.console))


def _logs(site: Deployment, *, node: str | None, **options: Any) -> None:
    selection = logs.Selection.parse(options["since"], options["until"], options["lines"])
    logs.show_logs(site.cluster, site.console, node, selection, follows=sys.stdout.isatty())


def _manage(site: Deployment, *, command: list[str], node: str | None, **options: Any) -> None:
    _exit_on_failure(managing.manage(site.cluster, command, node))


def _rollback(site: Deployment, *, dry_run: bool, replace_secrets: bool, **options: Any) -> None:
    if dry_run:
        site.check_rollback(None)
        print_plan(site.cluster, site.console, plan_rollback(site.cluster, site.temporary))
        return
    with site.locks() as stack:
        site.check_rollback(stack)
        roll_back(site.cluster, site.console, site.temporary, replaces_secrets=replace_secrets)


def _restore(site: Deployment, *, moment: str, dry_run: bool, replace_secrets: bool, **options: Any) -> None:
    if dry_run:
        site.check_operation("restore", None)
        restore = Restore(site.cluster, site.console, moment, site.temporary)
        print_plan(site.cluster, site.console, plan_restore(site.cluster, restore, site.temporary))
        return
    choice = [f"--{name}={options[name]}" for name in ("deployment", "settings") if options[name]]
    with _maintenance(site, "restore"):
        Restore(site.cluster, site.console, moment, site.temporary, choice).run(replaces_secrets=replace_secrets)


def _download(site: Deployment, *, path: str, **options: Any) -> None:
    with site.locked("download"):
        if path:
            download.download(site.cluster, site.console, Path(path))
        else:
            download.download_for_development(site.cluster, site.console, site.project)


def _shrink(site: Deployment, *, alias: str, **options: Any) -> None:
    with _maintenance(site, "shrink"):
        shrinking.shrink(site.cluster, site.console, alias or "default")


def _move_uploads(site: Deployment, *, replace_secrets: bool, **options: Any) -> None:
    shipping.move_uploads(site, Choices(replace_secrets=replace_secrets))


def _secret_key(site: Deployment, **options: Any) -> None:
    site.console.note(getting_secrets.read_secret_key(site.cluster))


def _get_secrets(site: Deployment, **options: Any) -> None:
    getting_secrets.get_secrets(site.cluster, site.console, site.project)


def _stop(site: Deployment, *, name: str, **options: Any) -> None:
    with site.locked("stop"):
        nodes.stop(site.cluster, site.console, name)


def _restart(site: Deployment, *, name: str, **options: Any) -> None:
    with _maintenance(site, "restart"):
        nodes.restart(site.cluster, site.console, name)


def _resync(site: Deployment, *, name: str, **options: Any) -> None:
    with _maintenance(site, "resync"):
        nodes.resync(site.cluster, site.console, name)


def _replace(site: Deployment, *, names: list[str], **options: Any) -> None:
    replacing.replace_machines(site, list(dict.fromkeys(names)))


def _remove(site: Deployment, *, names: list[str], **options: Any) -> None:
    removing.remove(site, list(dict.fromkeys(names)))
    if options["update_requirements"]:
        _deploy(site.reloaded(), **options)


def _upgrade_os(site: Deployment, **options: Any) -> None:
    with _maintenance(site, "upgrade-os"):
        upgrade_os.update(site.cluster, site.console)


def _change_cluster_secret(site: Deployment, **options: Any) -> None:
    with _maintenance(site, "change-cluster-secret"):
        cluster_secret.change(site.cluster, site.console)


def _abandon_lost(site: Deployment, **options: Any) -> None:
    removing.abandon_lost(site)
    if options["update_requirements"]:
        _deploy(site.reloaded(), **options)


FUNCTIONS: dict[str, Callable[..., None]] = {
    DEPLOY: _deploy,
    "status": _status,
    "logs": _logs,
    "manage": _manage,
    "rollback": _rollback,
    "restore": _restore,
    "download": _download,
    "shrink": _shrink,
    "move-uploads": _move_uploads,
    "secret-key": _secret_key,
    "get-secrets": _get_secrets,
    "stop": _stop,
    "restart": _restart,
    "resync": _resync,
    "replace": _replace,
    "remove": _remove,
    "upgrade-os": _upgrade_os,
    "change-cluster-secret": _change_cluster_secret,
    "abandon-lost": _abandon_lost,
}


@contextmanager
def _maintenance(site: Deployment, word: str) -> Iterator[None]:
    """Lock the machines for a subcommand that should leave all nodes running. Afterwards, report their health."""
    with site.locked(word):
        yield
        settle(site.cluster)
        code = status.show_status(site.cluster, site.console, is_brief=True)
    _exit_on_failure(code)


def _exit_on_failure(code: int) -> None:
    """Exit without a CommandError, because the output has the reason already."""
    if code:
        sys.exit(code)
