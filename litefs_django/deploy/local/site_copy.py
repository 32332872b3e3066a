"""Copies the site for the local nodes, and lists the real services and directories that they still use."""

import os
import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from django.conf import settings
from django.core.files.storage import default_storage
from django.db import connections
from django.utils.module_loading import import_string

from litefs_django.checks.storages import file_fields
from litefs_django.conf.media_root import is_on_disk
from litefs_django.deploy.common.development_data import copy_database, local_databases
from litefs_django.deploy.console import Console
from litefs_django.deploy.isolation import kernel, services
from litefs_django.deploy.local.application import static_files
from litefs_django.deploy.local.disks import fill
from litefs_django.deploy.local.local_site import LocalSite
from litefs_django.deploy.local.node_description import database_name
from litefs_django.deploy.on_machine.site_files.moving import SQLITE_SUFFIXES
from litefs_django.deploy.on_machine.site_files.unshared import below_static

_SERVICE_URL = re.compile(r"(redis|valkey|sentinel|(py)?amqp|sqs|kafka|nats|mqtt|mongodb|postgres|mysql)[\w+]*://")
_SERVICE_SETTING = re.compile(r"(RQ_QUEUES|DRAMATIQ_BROKER|ELASTICSEARCH_DSL|\w*REDIS_HOST|\w*SENTRY_DSN)")
_WITHOUT_SERVER = re.compile(r"locmem|memory|dummy|immediate|file|sqlite|database|diskcache", re.IGNORECASE)
# The nodes only read these paths, or `services.replaced_settings` replaces them.
_ONLY_READ = re.compile("STATIC|TEMPLATE|LOCALE|FIXTURE|CACHES|FILE_UPLOAD_TEMP_DIR|SESSION_FILE_PATH")
_MAX_STATIC_COPY = 1 << 20  # bytes; a larger static file is linked


def copy_site(site: LocalSite, console: Console) -> None:
    """Give each node its copy of the site, and tell the user what is not a copy."""
    site.check_shared()
    if site.warning:
        console.note(f"Warning: {site.warning}")
    with console.step("Copying the project and its data"):
        linked = _copy(site)
    if site.shared:
        console.note(f"The nodes share: {', '.join(sorted(site.shared))}.")
    console.note(f"{describe_not_copied(site, linked)}\n\n")


def _copy(site: LocalSite) -> list[Path]:
    """Copy the databases once, and the files for each node. Return the directories that the nodes can only read."""
    targets = list(site.disks.values())
    for disk in targets:
        disk.static_root.mkdir(parents=True)
        (disk.directory / "tmp").mkdir()  # node_setup.py sets it as TMPDIR
    site.offline.mkdir()
    left_out = [site.workspace]
    for alias, path in local_databases().items():
        if path.is_file():
            copy_database(path, site.offline / database_name(alias))
        left_out += [Path(f"{path}{suffix}") for suffix in ("", *SQLITE_SUFFIXES)]
    linked = fill(targets, without=left_out, writable=site.data_directories)
    for disk in targets:
        disk.create(site.writable)
        disk.link_static(site.directory, site.deploy.shared_directories)
    _collect_static(site)
    return linked


def _collect_static(site: LocalSite) -> None:
    """Fill each node's STATIC_ROOT, in place of BUILD. A page may read a file there, such as a bundler's manifest."""
    shared = below_static(site.deploy.shared_directories)
    for name, path in static_files().items():
        if any(map(Path(name).is_relative_to, shared)) or any(map(path.is_relative_to, site.data_directories)):
            continue
        for disk in site.disks.values():
            with suppress(OSError):  # a broken link, or a name that is a directory in another source
                _copy_or_link(path, disk.static_root / name)


def _copy_or_link(path: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    if path.stat().st_size > _MAX_STATIC_COPY:
        target.symlink_to(path)
    else:
        shutil.copyfile(path, target)


def describe_not_copied(site: LocalSite, linked: Iterable[Path]) -> str:
    """Return the paragraph "Not a copy". It omits the settings' values, because URLs contain passwords.

    `linked` are the project's directories that were not copied.
    """
    lines = ["\nNot a copy:"]
    if real := sorted(set(_services(site))):
        lines.append(f"- {', '.join(real)}: the nodes use the real service, and can change its data.")
    directories = [os.path.relpath(path, site.directory) for path in linked]
    if read_only := [*_outside_storages(), *_outside_directories(site), *directories]:
        lines.append(f"- {', '.join(read_only)}: the nodes read the real files, and cannot change them.")
    if not kernel.can_confine_writes():
        lines.append("- Programs and C libraries can change your real files, because Linux lacks Landlock here.")
    lines.append("- Any service that your code calls is real. Django's mail is printed here instead of sent.")
    return "\n".join(lines)


def _services(site: LocalSite) -> Iterator[str]:
    """Yield the settings that seem to name a server."""
    values = site.loaded.values
    for alias, database in settings.DATABASES.items():
        if database.get("NAME") and not _is_sqlite(alias):
            yield f'DATABASES["{alias}"]'
    with_backends = ("CACHES", "CHANNEL_LAYERS", "TASKS")
    for name in with_backends:
        if not isinstance(values.get(name), dict):
            continue
        for alias, entry in values[name].items():
            if isinstance(entry, dict) and "BACKEND" in entry and not _WITHOUT_SERVER.search(str(entry["BACKEND"])):
                yield f'{name}["{alias}"]'
    yield from (name for name, _, text in site.loaded.texts() if name not in with_backends and _SERVICE_URL.match(text))
    yield from (name for name, value in values.items() if value and _SERVICE_SETTING.fullmatch(name))
    # These two use Redis by default.
    if site.loaded.has_app("django_q") and not values.get("Q_CLUSTER", {}).get("orm"):
        yield "Q_CLUSTER"
    if site.loaded.has_app("huey.contrib.djhuey"):
        huey = values.get("HUEY", {})
        if not _WITHOUT_SERVER.search(str(huey.get("huey_class") if isinstance(huey, dict) else huey)):
            yield "HUEY"


def _is_sqlite(alias: str) -> bool:
    engine = settings.DATABASES[alias]["ENGINE"]
    # This computer may lack the driver of a server.
    return "sqlite" in engine if engine.startswith("django.db.") else connections[alias].vendor == "sqlite"


def _outside_storages() -> Iterator[str]:
    """Yield the settings and fields whose storage is neither on the disk nor in the database, like a bucket."""
    for alias, entry in settings.STORAGES.items():
        if alias == "staticfiles" or is_on_disk(alias):
            continue
        with suppress(Exception):  # Django reports it when the site uses this storage
            if services.is_outside_storage(import_string(entry["BACKEND"])):
                yield f'STORAGES["{alias}"]'
    for field in file_fields():
        if field.storage is not default_storage and services.is_outside_storage(field.storage.__class__):
            yield str(field)


def _outside_directories(site: LocalSite) -> Iterator[str]:
    for name, path in (site.named_paths | site.storages).items():
        is_copied = any(map(path.is_relative_to, site.places))
        if os.path.isdir(path) and path.name and not is_copied and not _ONLY_READ.search(name):
            yield name
