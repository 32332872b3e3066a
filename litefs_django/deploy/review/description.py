"""The task `describe`, which runs in the copy of the release, with the offline settings."""

from __future__ import annotations

import json
import math
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.cache.backends.db import BaseDatabaseCache
from django.core.checks import CheckMessage, run_checks
from django.utils.module_loading import import_string

from litefs_django import conf
from litefs_django._litefs.config.changed_settings import as_text
from litefs_django._litefs.config.parse import parse_settings
from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django._litefs.install.extras import pip_command
from litefs_django.checks.caches_sessions_uploads import (
    cache_warnings,
    further_storages,
    is_shared,
    local_storages,
    session_warnings,
)
from litefs_django.checks.configuration import engine_warnings, other_sqlite_files
from litefs_django.checks.forwarding import channels_warnings
from litefs_django.checks.other_packages import (
    dbbackup_warnings,
    own_connection_warnings,
    package_warnings,
)
from litefs_django.checks.threads import load_applications, thread_warnings
from litefs_django.deploy import layout
from litefs_django.deploy.common.configuration import DeploySettings, parse_deploy_settings
from litefs_django.deploy.common.site import SiteSettings, check_texts
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.review import app_checks, mail_checks
from litefs_django.deploy.review.findings import Finding
from litefs_django.deploy.review.results import Description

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
    errors, warnings = _system_checks(len(litefs.cluster.data_nodes) == 1, has_several_processes)
    own: Any = settings
    deploy = parse_deploy_settings(json.loads(json.dumps({**own.LITEFS_DEPLOY, "ENV_FILE": env_file}, default=str)))
    storages = {place: Path(storage.location) for place, storage in (local_storages() | further_storages()).items()}
    inside = {place: os.path.relpath(path, copy) for place, path in storages.items() if _is_in_release(path, copy)}
    foreign = {it: str(path).replace(str(Path.home()), "~", 1) for it, path in storages.items() if it not in inside}
    findings = [
        *_check_databases(copy, deploy.directories, file),
        *app_checks.check_uploads(deploy, file),
        *app_checks.check_debugging_tools(deploy.domains[0]),
        *app_checks.check_schedule(deploy, file),
        *mail_checks.check_mail(deploy, file),
        *mail_checks.check_alerts(litefs.alerts, deploy, file),
        *_check_records(deploy, file),
    ]
    description = Description(
        site=_site_settings(litefs, copy, _not_uploads([*storages.values(), *deploy.directories])),
        nodes={node.name: node.is_witness for node in litefs.cluster.nodes},
        errors=errors,
        warnings=warnings,
        findings=findings,
        storages=inside,
        foreign_storages=foreign,
        uncollected_files=app_checks.uncollected_files(copy, static_root or ""),
        modules=sorted({name.partition(".")[0] for name in (*settings.INSTALLED_APPS, *settings.MIDDLEWARE)}),
    )
    return asdict(description)


def _online_settings() -> LiteFSSettings:
    own: Any = settings
    first = next(iter(own.ONLINE_LITEFS.get("NODES") or [""]))
    litefs = parse_settings({**own.ONLINE_LITEFS, "NODE": first}, {it: own.ONLINE_NAMES[it] for it in conf.databases()})
    if not litefs.enabled or not litefs.has_lease_process or not litefs.databases:
        raise DeployError('LITEFS must be enabled, with "LEADER_ELECTION": "raft", and a database must use its ENGINE.')
    return litefs


def _system_checks(has_one_node: bool, has_several_processes: bool) -> tuple[list[str], list[str]]:
    """Return the errors and the warnings."""
    # Since Django 6.1, the checks of models may connect to each database, which the isolation refuses for a server.
    engines = [str(each.get("ENGINE")) for each in settings.DATABASES.values()]
    has_server = not all(re.search("sqlite|spatialite|litefs", each) for each in engines)
    run = partial(run_checks, databases=[] if has_server else None)
    errors = [message for message in run() if message.is_serious()]
    warnings = [it for it in run(include_deployment_checks=True) if it not in errors and it.id not in _NOT_SHOWN]
    warnings += cluster_warnings(has_one_node=has_one_node, has_several_processes=has_several_processes)
    return check_texts(errors), check_texts(warnings)


def cluster_warnings(*, has_one_node: bool, has_several_processes: bool) -> list[CheckMessage]:
    """Return the warnings of this app's system checks about the site, which Django skips while LiteFS is disabled."""
    load_applications()
    warnings = [*dbbackup_warnings(), *thread_warnings(), *own_connection_warnings()]
    warnings += () if has_one_node else (*engine_warnings(), *package_warnings())
    if has_several_processes:
        for check in (session_warnings, cache_warnings, channels_warnings):
            warnings += check(has_one_node=has_one_node)
    return warnings


def _site_settings(litefs: LiteFSSettings, copy: Path, not_uploads: Sequence[str]) -> SiteSettings:
    asgi = getattr(settings, "ASGI_APPLICATION", None)
    media = Path(os.path.abspath(settings.MEDIA_ROOT or "/"))
    extras = {"backup": litefs.backup, "prometheus": litefs.metrics, "alerts": litefs.alerts and litefs.alerts.urls}
    static_url = settings.STATIC_URL or ""
    # Caddy serves only a plain path: not another server's URL, and not the whole site.
    is_plain_path = re.fullmatch(r"(/[\w.~-]+)+/", static_url, re.ASCII)
    return SiteSettings(
        node_settings=as_text(litefs) | mail_checks.alert_settings(litefs.alerts),
        run_path=str(litefs.run_path),
        stop_timeout=math.ceil(litefs.stop_timeout),
        extras=["raft", *(name for name, is_used in extras.items() if is_used)],
        application=asgi or settings.WSGI_APPLICATION or "",
        is_asgi=bool(asgi),
        static_prefix=static_url if is_plain_path else "",
        readers=[node.name for node in litefs.cluster.data_nodes if not node.priority],
        has_database_cache=any(map(_is_database_cache, settings.CACHES.values())),
        time_zone=(settings.TIME_ZONE or "") if hasattr(settings, layout.SETTINGS_VERSION) else "",
        shared={name: os.path.relpath(path, copy) for name, path in litefs.shared_directories},
        stores_uploads=app_checks.stores_uploads(),
        media_root=media.relative_to(copy).as_posix() if copy in media.parents else "",
        not_uploads=not_uploads,
    )


def _is_database_cache(cache: dict[str, Any]) -> bool:
    with suppress(ImportError, KeyError, TypeError):
        return issubclass(import_string(cache["BACKEND"]), BaseDatabaseCache)
    return False


def _not_uploads(directories: Iterable[Path | str]) -> list[str]:
    """Return the prefixes in MEDIA_ROOT of these directories, and of the fields with another storage on the disk."""
    media = Path(os.path.abspath(settings.MEDIA_ROOT))
    paths = (Path(os.path.abspath(each)) for each in (*directories, *app_checks.field_directories()))
    return sorted({f"{path.relative_to(media)}/" for path in paths if media in path.parents})


def _is_in_release(path: Path, copy: Path) -> bool:
    """Return True also for a path beside the deployed directory, but not for one in the site's home."""
    return path.is_relative_to(copy.parent) and not path.is_relative_to(Path.home())


def _check_databases(copy: Path, kept: Iterable[str], file: str) -> Iterator[Finding]:
    """Find databases that were added after the first deploy."""
    for alias, database in other_sqlite_files().items():
        path = Path(os.path.abspath(database["NAME"]))
        if _is_in_release(path, copy) and not _is_local(path, kept):
            place = f"DATABASES[{json.dumps(alias)}]"
            line = f"{place} |= {json.dumps({'ENGINE': conf.ENGINE, 'NAME': path.name})}"
            message = f"{place} is a file of the release. The next release would not have its data."
            if is_shared(path):
                message = f"{place} is in a shared directory, where SQLite cannot write."
            yield Finding("E101", message, f"Add to {file}:", [line])


def _is_local(path: Path, kept: Iterable[str]) -> bool:
    """Return True if each machine keeps this file for itself. SQLite cannot write in a shared directory."""
    return not is_shared(path) and any(path.is_relative_to(os.path.abspath(each)) for each in kept)


def _check_records(deploy: DeploySettings, file: str) -> Iterator[Finding]:
    if len(deploy.data_nodes) > 1 and not (deploy.dns or deploy.balancer):
        yield Finding(
            "W115",
            "A dead machine keeps its DNS record. Until you remove it, visitors and webhooks that try this address "
            "first can wait for minutes, or fail.",
            f'Let the machines manage the records: run `{pip_command(["lexicon"])}`, set LITEFS_DEPLOY["DNS"] in '
            f'{file} to your provider, like "hetzner", and LITEFS_DNS_AUTH_TOKEN in {deploy.env_file}. Or use a load '
            "balancer.",
        )
