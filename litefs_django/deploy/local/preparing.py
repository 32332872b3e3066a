"""`litefs_local prepare`, which the launcher runs on the first node, with the databases as plain files."""

import json
import os
import sys
from pathlib import Path

from django.conf import settings
from django.contrib.staticfiles.finders import AppDirectoriesFinder, FileSystemFinder
from django.core.management import CommandError, call_command

from litefs_django.checks.storages import disk_storages
from litefs_django.conf import site_conf
from litefs_django.deploy.local.node_setup import SETTINGS
from litefs_django.deploy.on_machine.stored_links import check_stored_links
from litefs_django.deploy.read_only import place_for_lines
from litefs_django.deploy.review.app_checks import stores_uploads
from litefs_django.directories import copying, database
from litefs_django.directories.store import Store

NOT_UPLOADS = "not_uploads.json"  # exists if the uploads are imported; lists what stays in their directory


def prepare(uploads: str | None) -> None:
    """Migrate the databases, and put the site's files into them. Print only problems."""
    if settings.SETTINGS_MODULE != SETTINGS:
        raise CommandError("manage.py ignores DJANGO_SETTINGS_MODULE. Use os.environ.setdefault() there.")
    offline = Path(os.environ["LITEFS_OFFLINE_PATH"])
    call_command("litefs_migrate", verbosity=0)
    for alias in site_conf.databases():
        call_command("createcachetable", database=alias, verbosity=0)
    if uploads and stores_uploads():
        try:
            call_command("litefs_files", "import", uploads, verbosity=0)
        except CommandError:
            sys.stderr.write("These uploads were not copied to the nodes.\n")
        (offline / NOT_UPLOADS).write_text(json.dumps(_not_uploads(Path(uploads))))
    for warning in check_stored_links(_place_for_options()):
        sys.stderr.write(f"Warning: {warning}\n")
    with database.plain_file(offline / database.NAME):
        for name, path in settings.ONLINE_LITEFS["SHARED_DIRECTORIES"].items():  # type: ignore[misc]
            store = Store(name)
            store.sweep()  # creates the tables, also for an empty directory
            if os.path.isdir(path):
                for file, reason in copying.bring_along(store, path, source_of=_original).failures.items():
                    sys.stderr.write(f"Warning: {file!r} in {store.name} was not copied to the nodes: {reason}.\n")


def _original(path: str) -> str:
    """Return the project's own file if the node's copy of the project has only a link to it, because it is large."""
    target = os.readlink(path) if os.path.islink(path) else ""
    return target if os.path.isabs(target) and path.endswith(f"/disk{target}") else path


def _place_for_options() -> str:
    place, *first_lines = place_for_lines(Path.cwd())
    return f"{place} (after LITEFS_DEPLOY = {{}}, if they lack it)" if first_lines else place


def _not_uploads(uploads: Path) -> list[str]:
    """Return the directories of other storages, static files and DIRECTORIES, relative to that of the uploads."""
    others = [storage.location for storage in disk_storages(with_thumbnails=True).values()]
    for finder in (FileSystemFinder(), AppDirectoriesFinder()):  # MEDIA_ROOT may be static/images
        others += [storage.location for storage in finder.storages.values()]
    others += settings.LITEFS_DEPLOY["DIRECTORIES"]  # type: ignore[misc]
    return [os.path.relpath(Path(path).resolve(), uploads.resolve()) for path in others]
