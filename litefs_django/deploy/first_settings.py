"""Creates the settings module for the machines, from the site's own settings and the command's arguments."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.files.storage import FileSystemStorage, storages
from django.db.models import FileField

from litefs_django import conf
from litefs_django._litefs.config import validators
from litefs_django.checks.configuration import other_sqlite_files
from litefs_django.deploy.configuration import DeploySettings, parse_deploy_settings
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.rendering import render


def from_arguments(domain: str, machines: Sequence[str], witness: str | None, *, balancer: bool) -> DeploySettings:
    named = {f"web{number}": machine for number, machine in enumerate(machines, 1)}
    raw: dict[str, Any] = {"DOMAINS": [domain.lower()], "MACHINES": named, "BALANCER": balancer}
    if witness is not None:
        raw |= {"MACHINES": named | {"witness": witness}, "WITNESSES": ["witness"]}
    return parse_deploy_settings(raw)


def settings_module(project: Path, deploy: DeploySettings, backup: str | None, *, uses_ipv6: bool) -> str:
    """Return the text of the module."""
    if not re.fullmatch(r"\w+(\.\w+)*", settings.SETTINGS_MODULE or ""):
        raise DeployError("The site has no settings module to import. Set DJANGO_SETTINGS_MODULE.")
    files = local_databases()
    if not files:
        raise DeployError("DATABASES contains no SQLite file. litefs_django replicates only SQLite.")
    try:
        backup = backup and validators.backup_url(backup)
    except ValueError as error:
        raise DeployError(f"--backup {validators.redacted(backup or '')!r} {error}.") from error
    values = {
        "module": settings.SETTINGS_MODULE,
        "domain": json.dumps(deploy.domains[0]),
        "machines": _as_python(deploy.machines),
        "witnesses": json.dumps(deploy.witnesses),
        "balancer": deploy.balancer,
        "backup": backup and json.dumps(backup),
        "bind_address": "::" if uses_ipv6 else "0.0.0.0",
        "databases": _as_python({alias: path.name for alias, path in files.items() if alias not in conf.databases()}),
        "has_middleware": "litefs_django.middleware.LiteFSMiddleware" in settings.MIDDLEWARE,
        "has_uploads": _has_local_uploads(),
        "has_files_app": apps.is_installed("litefs_django.files"),
        "has_media_url": settings.MEDIA_URL not in ("", "/"),
        "build": json.dumps([f"python manage.py {command}" for command in _build_commands()]),
    }
    return render(project, "litefs_settings.py-tpl", values)


def _build_commands() -> Iterator[str]:
    if apps.is_installed("django.contrib.staticfiles"):
        yield "collectstatic --noinput"
    if apps.is_installed("compressor") and getattr(settings, "COMPRESS_OFFLINE", False):
        yield "compress --force"


def _as_python(texts: Mapping[str, str]) -> list[tuple[str, str]]:
    return [(json.dumps(key, ensure_ascii=False), json.dumps(text, ensure_ascii=False)) for key, text in texts.items()]


def local_databases() -> dict[str, Path]:
    """Return the SQLite files of the settings with which this command runs, by alias."""
    files = {alias: Path(database["NAME"]) for alias, database in other_sqlite_files().items()}
    return files | {alias: conf.plain_file_path(name) for alias, name in conf.database_files().items()}


def _has_local_uploads() -> bool:
    fields = (field for model in apps.get_models() for field in model._meta.get_fields())
    is_used = bool(settings.MEDIA_ROOT) or any(isinstance(field, FileField) for field in fields)
    return is_used and "default" in settings.STORAGES and isinstance(storages["default"], FileSystemStorage)
