"""The task `describe`, which runs in the copy of the release, with the offline settings."""

import json
import math
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict
from importlib import import_module
from pathlib import Path
from typing import Any

import psutil
from django.conf import settings
from django.core.cache.backends.db import BaseDatabaseCache
from django.core.checks import run_checks

from litefs_django.checks.caches_sessions_uploads import find_caches, has_local_session_files
from litefs_django.checks.configuration import other_sqlite_files
from litefs_django.checks.forwarding import MIDDLEWARE, middleware_order_messages, secret_errors
from litefs_django.checks.local_data_scan import cluster_warnings
from litefs_django.checks.setups import is_shared
from litefs_django.conf import site_conf
from litefs_django.conf.changed_settings import as_text
from litefs_django.conf.parse import parse_settings
from litefs_django.conf.settings import AlertsConfig, LiteFSSettings
from litefs_django.deploy import layout
from litefs_django.deploy.common.configuration import parse_deploy_settings
from litefs_django.deploy.common.site import SiteSettings, has_alerts, needed_extras
from litefs_django.deploy.common.storages import storage_directories
from litefs_django.deploy.common.task_results import check_texts
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.review import app_checks, mail_checks  # noqa: F401  # registers the checks
from litefs_django.deploy.review.findings import Description, Finding
from litefs_django.deploy.review.registry import LoadedSite, site_checks
from litefs_django.system.extras import install_command

_NOT_SHOWN = (
    "mail.E001",  # W112 has the fix
    "security.W004",  # HSTS is the owner's choice, and each new project would get this warning
)


def describe(
    root: str, file: str, env_file: str, static_root: str | None, has_several_processes: bool = True
) -> dict[str, Any]:
    """Return the fields of a `Description`.

    `root` is the deployed directory, `file` the deployment's settings file, and `static_root` the site's own.
    """
    litefs = _online_settings()
    copy = Path(root)
    storages = storage_directories()  # first, because the checks would end in a traceback with a broken storage
    errors, warnings = _other_checks()
    errors += _errors_on_machines(litefs)
    options = {**settings.LITEFS_DEPLOY, "ENV_FILE": env_file}  # type: ignore[misc]
    deploy = parse_deploy_settings(json.loads(json.dumps(options, default=str)))  # as the command has read them
    inside = {place: os.path.relpath(path, copy) for place, path in storages.items() if _is_in_release(path, copy)}
    home = str(Path.home())
    foreign = {place: str(path).replace(home, "~", 1) for place, path in storages.items() if place not in inside}
    site = LoadedSite(
        copy=copy,
        deploy=deploy,
        file=file,
        alerts=litefs.alerts,
        has_one_node=len(litefs.cluster.data_nodes) == 1,
        has_several_processes=has_several_processes,
    )
    description = Description(
        site=_site_settings(litefs, copy, _not_uploads([*storages.values(), *deploy.directories])),
        nodes={node.name: node.is_witness for node in litefs.cluster.nodes},
        replicated=[database.alias for database in litefs.databases],
        errors=errors,
        warnings=warnings,
        findings=site_checks.run(site),
        storages=inside,
        foreign_storages=foreign,
        uncollected_files=app_checks.uncollected_files(copy, static_root or ""),
    )
    return asdict(description)


def _online_settings() -> LiteFSSettings:
    """Return LITEFS as the first machine will read it. on_machine/offline_settings.py has saved the values."""
    online = settings.ONLINE_LITEFS  # type: ignore[misc]
    names = {alias: settings.ONLINE_NAMES[alias] for alias in site_conf.databases()}  # type: ignore[misc]
    first_node = next(iter(online.get("NODES") or ()), "")
    litefs = parse_settings({**online, "NODE": first_node}, names)
    if not litefs.enabled or litefs.has_fixed_primary or not litefs.databases:
        raise DeployError('LITEFS must be enabled, with "LEADER_ELECTION": "raft", and a database must use its ENGINE.')
    return litefs


def _other_checks() -> tuple[list[str], list[str]]:
    """Run the system checks of Django and of the site's apps. Return the texts of errors and warnings."""
    # Since Django 6.1, the checks of models may connect to each database, which the isolation refuses for a server.
    engines = [str(database.get("ENGINE")) for database in settings.DATABASES.values()]
    has_server = not all(re.search("sqlite|spatialite|litefs", engine) for engine in engines)
    databases: list[str] | None = [] if has_server else None
    errors = [message for message in run_checks(databases=databases) if message.is_serious()]
    messages = run_checks(databases=databases, include_deployment_checks=True)
    warnings = [message for message in messages if message not in errors and message.id not in _NOT_SHOWN]
    return check_texts(errors), check_texts(warnings)


def _errors_on_machines(litefs: LiteFSSettings) -> list[str]:
    """Return this app's errors about SECRET and MIDDLEWARE. Django skips them here, because LiteFS is disabled."""
    messages = list(secret_errors(litefs))
    if MIDDLEWARE in settings.MIDDLEWARE:
        messages += middleware_order_messages()
    return check_texts(message for message in messages if message.is_serious())


@site_checks.register
def check_local_data(site: LoadedSite) -> Iterator[Finding]:
    """Run this app's system checks for several nodes, which Django skips here because LiteFS is disabled."""
    for warning in cluster_warnings(has_one_node=site.has_one_node, has_several_processes=site.has_several_processes):
        code = str(warning.id).removeprefix("litefs_django.")
        yield Finding(code, warning.msg.replace(f"{site.copy}/", ""), warning.hint or "")


@site_checks.register
def check_session_files(site: LoadedSite) -> Iterator[Finding]:
    """Find sessions in local files that node_settings.py could not move into the database (E112)."""
    if site.has_one_node or not has_local_session_files():
        return
    yield Finding(
        "E112",
        f"SESSION_ENGINE: {settings.SESSION_ENGINE!r} stores each session in a file of one machine. A change of the "
        "primary would log users out, and could undo a logout.",
        "Use or extend 'django.contrib.sessions.backends.db', with 'django.contrib.sessions' in INSTALLED_APPS. To "
        'keep the files, set SESSION_FILE_PATH to a directory in LITEFS_DEPLOY["SHARED_DIRECTORIES"].',
    )


def _site_settings(litefs: LiteFSSettings, copy: Path, not_uploads: Sequence[str]) -> SiteSettings:
    asgi = getattr(settings, "ASGI_APPLICATION", None)
    media = Path(os.path.abspath(settings.MEDIA_ROOT or "/"))
    static_url = settings.STATIC_URL or ""
    # Caddy serves only a plain path: not another server's URL, and not the whole site.
    is_plain_path = re.fullmatch(r"(/[\w.~-]+)+/", static_url, re.ASCII)
    return SiteSettings(
        node_settings=as_text(litefs) | _alert_settings(litefs.alerts),
        run_path=str(litefs.run_path),
        stop_timeout=math.ceil(litefs.stop_timeout),
        extras=needed_extras(litefs),
        application=asgi or settings.WSGI_APPLICATION or "",
        is_asgi=bool(asgi),
        static_prefix=static_url if is_plain_path else "",
        readers=[node.name for node in litefs.cluster.data_nodes if not node.priority],
        has_database_cache=bool(find_caches(BaseDatabaseCache)),
        has_alerts=has_alerts(litefs),
        time_zone=settings.TIME_ZONE or "",
        process_size=psutil.Process().memory_info().rss,
        shared={name: os.path.relpath(path, copy) for name, path in litefs.shared_directories},
        stores_uploads=app_checks.stores_uploads(),
        has_outside_uploads=app_checks.has_outside_uploads(),
        media_root=media.relative_to(copy).as_posix() if copy in media.parents else "",
        not_uploads=not_uploads,
    )


def _alert_settings(alerts: AlertsConfig | None) -> dict[str, str]:
    """Return Django's settings that alerts use. Alerts are sent by the release with which litefs_run has started."""
    if not alerts or not (alerts.mail_admins or alerts.urls):
        return {}
    own = vars(import_module(layout.SETTINGS_MODULE))
    names = ["ALLOWED_HOSTS"] if alerts.site is None else []
    if alerts.mail_admins:
        names += [name for name in sorted(own) if re.search("^ADMINS$|MAIL", name)]
    # The text of other objects, such as paths, would differ in each deploy.
    return {name: json.dumps(own[name], skipkeys=True, default=lambda _: "") for name in names if name in own}


def _not_uploads(directories: Iterable[Path | str]) -> list[str]:
    """Return the prefixes in MEDIA_ROOT of these directories, and of the fields with another storage on the disk."""
    media = Path(os.path.abspath(settings.MEDIA_ROOT or ""))
    paths = (Path(os.path.abspath(path)) for path in (*directories, *app_checks.field_directories()))
    return sorted({f"{path.relative_to(media)}/" for path in paths if media in path.parents})


def _is_in_release(path: Path, copy: Path) -> bool:
    """Return True for a path in or beside the deployed directory, unless it is in the site's home."""
    # `Loader.for_release` puts HOME beside the copy.
    return path.is_relative_to(copy.parent) and not path.is_relative_to(Path.home())


@site_checks.register
def check_databases(site: LoadedSite) -> Iterator[Finding]:
    """Report SQLite files that would not outlive the release, such as one added after the first deploy (E101)."""
    for alias, database in other_sqlite_files().items():
        path = Path(os.path.abspath(database["NAME"]))
        # Each machine keeps such a file for itself. SQLite cannot write in a shared directory.
        is_local = not is_shared(path) and any(
            path.is_relative_to(os.path.abspath(name)) for name in site.deploy.directories
        )
        if _is_in_release(path, site.copy) and not is_local:
            place = f"DATABASES[{json.dumps(alias)}]"
            line = f"{place} |= {json.dumps({'ENGINE': site_conf.ENGINE, 'NAME': path.name})}"
            message = f"{place} is a file of the release, which is read-only."
            if is_shared(path):
                message = f"{place} is in a shared directory, where SQLite cannot write."
            yield Finding("E101", message, f"Add to {site.file}:", [line])


@site_checks.register
def check_records(site: LoadedSite) -> Iterator[Finding]:
    """Warn if visitors would still be sent to a dead machine (W115)."""
    deploy = site.deploy
    if len(deploy.data_nodes) > 1 and not (deploy.dns or deploy.balancer):
        yield Finding(
            "W115",
            "A dead machine keeps its DNS record. Until you remove it, visitors and webhooks that try this address "
            "first can wait for minutes, or fail.",
            f'Let the machines manage the records: run `{install_command(["lexicon"])}`, set LITEFS_DEPLOY["DNS"] in '
            f'{site.file} to your provider, like "hetzner", and LITEFS_DNS_AUTH_TOKEN in {deploy.env_file}. Or use '
            "a load balancer.",
            needs_env_file=True,
        )
