"""Findings that need the site's models, URLs and commands. They run in the copy of the release."""

import json
import os
import posixpath
import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from asgiref.sync import async_to_sync, iscoroutinefunction
from django.apps import apps
from django.conf import settings
from django.contrib.staticfiles import finders
from django.core.files.storage import FileSystemStorage
from django.core.management import BaseCommand, CommandError, get_commands, load_command_class
from django.db.models import FileField
from django.test import RequestFactory
from django.urls import NoReverseMatch, reverse
from django.utils.module_loading import import_string

from litefs_django.checks.setups import uploads_directory
from litefs_django.checks.storages import file_fields, media_prefixes
from litefs_django.conf.media_root import is_on_disk
from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.review.findings import Finding, listing
from litefs_django.deploy.review.registry import LoadedSite, site_checks

_DERIVED = re.compile(r"^(admin|CACHE)/|\.[0-9a-f]{12}\.|\.(gz|br|md)$|^staticfiles\.json")  # not the owner's assets
# By name, because the deploy may not import the app `files`, which is a layer above it (pyproject.toml).
_DATABASE_STORAGE = "litefs_django.files.storage.DatabaseStorage"
_SIGNED_STORAGE = "litefs_django.deploy.uploads.signed_storage.SignedStorage"


def stores_uploads() -> bool:
    """Return True if the default storage is in the database."""
    return _backend_extends("default", _DATABASE_STORAGE)


def has_outside_uploads() -> bool:
    """Return True if the default storage is one that the deploy does not manage, such as S3."""
    return not is_on_disk("default", if_unknown=True) and not stores_uploads()


def _backend_extends(alias: str, class_path: str) -> bool:
    with suppress(AttributeError, ImportError, KeyError):  # BACKEND may be a function
        return _extends(import_string(settings.STORAGES[alias]["BACKEND"]), class_path)
    return False


def _extends(kind: type, class_path: str) -> bool:
    return any(f"{base.__module__}.{base.__name__}" == class_path for base in kind.__mro__)


def field_directories() -> Iterator[Path]:
    """Yield the directory of each field whose files are on the disk."""
    for field in file_fields():
        if isinstance(field.storage, FileSystemStorage):
            yield Path(field.storage.location, _fixed_directory(field))


def _fixed_directory(field: FileField) -> str:
    """Return the directory in which all names of a field begin, or ""."""
    if callable(field.upload_to):
        return ""
    before_date, _, _ = f"{field.upload_to}/".partition("%")
    return posixpath.dirname(before_date).strip("/")


@site_checks.register
def check_uploads(site: LoadedSite) -> Iterator[Finding]:
    """Check who can read the uploads."""
    deploy = site.deploy
    file = site.file
    yield from _check_mixed_storages()
    if not hasattr(settings, "SITE_URLCONF") or has_outside_uploads():  # the site does not use our views for uploads
        return
    if file_fields() and (settings.STATIC_URL or "/") != "/" and settings.MEDIA_URL.startswith(settings.STATIC_URL):
        message = "MEDIA_URL is below STATIC_URL, where the machines serve only static files."
        url = "/uploads/" if "/media/".startswith(settings.STATIC_URL) else "/media/"
        yield Finding("E121", message, f"Add to {file}:", [f'MEDIA_URL = "{url}"'])
    yield from _check_access(deploy, file)
    if uploads_directory() is not None:
        yield from _check_unsigned_storages(deploy, file)
    if deploy.public_uploads and apps.is_installed("litefs_django.files"):
        yield from _check_login()


def _check_login() -> Iterator[Finding]:
    with suppress(ImportError):  # a middleware may need PACKAGES, which only the machines have
        if import_string("litefs_django.deploy.uploads.signed_storage.requires_login")():
            yield Finding(
                "W110",
                'LoginRequiredMiddleware also applies to "PUBLIC_UPLOADS": a URL without a signature needs a login.',
                "If visitors need such a file, link to its signed file.url, or write a view with "
                "@login_not_required for its directory that calls litefs_django.files.static.serve.",
            )


def _check_access(deploy: DeploySettings, file: str) -> Iterator[Finding]:
    public = ("",) if deploy.public_uploads is True else tuple(deploy.public_uploads or ())
    if apps.is_installed("wagtail.documents"):
        yield from _check_documents(file, are_public="documents/".startswith(public))
    is_signed = _backend_extends("default", _SIGNED_STORAGE)
    if deploy.public_uploads is not True and not is_signed and (settings.MEDIA_ROOT or file_fields()):
        message = 'Under MEDIA_URL, only superusers can read uploads and thumbnails that are not in "PUBLIC_UPLOADS".'
        if not any(_unsigned_prefixes()):  # otherwise, a later finding has the line
            yield Finding("W110", message, f'List the public directories there, in {file}, like ["avatars/"].')


def _check_documents(file: str, *, are_public: bool) -> Iterator[Finding]:
    line = 'WAGTAILDOCS_SERVE_METHOD = "serve_view"'
    uses_view = getattr(settings, "WAGTAILDOCS_SERVE_METHOD", None) == "serve_view"
    if are_public:
        message = "Everyone can read Wagtail's documents under MEDIA_URL, also the private ones."
        yield Finding("W111", message, f"Add to {file}:", ['LITEFS_DEPLOY["PUBLIC_UPLOADS"] = []', line])
    elif not uses_view and (stores_uploads() or uploads_directory()):
        message = "Wagtail may send visitors to MEDIA_URL for documents, where its permissions do not apply."
        yield Finding("E121", message, f"Add to {file}:", [line])


def _check_unsigned_storages(deploy: DeploySettings, file: str) -> Iterator[Finding]:
    """Find the other storages in MEDIA_ROOT whose URLs lead to MEDIA_URL, but have no signature."""
    if deploy.public_uploads is True:
        return
    public = tuple(deploy.public_uploads or ())
    prefixes = {prefix for prefix, is_served in media_prefixes().items() if is_served} | set(_unsigned_prefixes())
    if private := sorted(prefix for prefix in prefixes if not prefix.startswith(public)):
        message = f"Only superusers can read the files in {listing(private)}, because their URLs have no signature."
        line = f'LITEFS_DEPLOY["PUBLIC_UPLOADS"] = {json.dumps([*public, *private], ensure_ascii=False)}'
        yield Finding("W110", message, f"If everyone may read them, add to {file}:", [line])


def _unsigned_prefixes() -> Iterator[str]:
    """Yield the fixed beginning of the names of each field that has MEDIA_ROOT, but a storage without signatures."""
    if apps.is_installed("photologue"):  # it builds the URLs of its resized pictures itself
        yield f"{getattr(settings, 'PHOTOLOGUE_DIR', 'photologue')}/photos/cache/"
    for field in file_fields():
        storage = field.storage
        if not isinstance(storage, FileSystemStorage) or getattr(storage, "is_signed", False):
            continue
        directory = _fixed_directory(field)
        if directory and storage.location == os.path.abspath(settings.MEDIA_ROOT or ""):
            yield f"{directory}/"


def _check_mixed_storages() -> Iterator[Finding]:
    """Find storages that use the database, whose files a deploy would move into the shared MEDIA_ROOT."""
    if uploads_directory() is None or stores_uploads():  # as in Release.shares_uploads
        return
    places = [str(field) for field in file_fields() if _extends(field.storage.__class__, _DATABASE_STORAGE)]
    for alias in settings.STORAGES:
        with suppress(Exception):  # another package's storage may need PACKAGES, which only the machines have
            if _backend_extends(alias, _DATABASE_STORAGE):
                places.append(f'STORAGES["{alias}"]')
    if places:
        message = f"{listing(places)}: these files are in the database, but uploads belong in the shared MEDIA_ROOT."
        yield Finding("E127", message, "Use the default storage there. The deploy moves the existing files.")


@site_checks.register
def check_debugging_tools(site: LoadedSite) -> Iterator[Finding]:
    """Find the tools that show queries and requests to an anonymous visitor."""
    exposed = []
    with suppress(NoReverseMatch):
        if reverse("silk:summary") and not getattr(settings, "SILKY_AUTHENTICATION", False):
            exposed.append("Silk")
    if _shows_debug_toolbar(site.deploy.domains[0]):
        exposed.append("The Debug Toolbar")
    for name in exposed:
        hint = 'Install it, its middleware and its URLs only under "if DEBUG:", or let it require a login.'
        yield Finding("E120", f"{name} would show the site's queries and requests to every visitor.", hint)


def _shows_debug_toolbar(domain: str) -> bool:
    """Return True if the site's SHOW_TOOLBAR_CALLBACK accepts the request of an anonymous visitor."""
    if not any(name.startswith("debug_toolbar.") for name in settings.MIDDLEWARE):
        return False
    # Read the documented setting: the toolbar's own function for this differs between its versions.
    config = getattr(settings, "DEBUG_TOOLBAR_CONFIG", {})
    callback = config.get("SHOW_TOOLBAR_CALLBACK", "debug_toolbar.middleware.show_toolbar")
    request = RequestFactory().get("/", headers={"host": domain}, REMOTE_ADDR="192.0.2.1")
    try:
        if isinstance(callback, str):
            callback = import_string(callback)
        if iscoroutinefunction(callback):
            callback = async_to_sync(callback)
        return bool(callback(request))
    except Exception:
        # The site's callback may need other middleware, and so a user.
        return False


@site_checks.register
def check_commands(site: LoadedSite) -> Iterator[Finding]:
    """Find commands in SCHEDULE that cannot run."""
    for line in site.deploy.schedule:
        if problem := _command_problem(*shlex.split(line)):
            message = f'LITEFS_DEPLOY["SCHEDULE"]: {line!r} cannot run: {problem}'
            yield Finding("E103", message, f'In {site.file}, write what follows "manage.py", like "clearsessions".')


def _command_problem(name: str, *arguments: str) -> str:
    """Return why the management command would reject its command line, or ""."""
    if name not in get_commands():
        return f"there is no command {name!r}."
    try:
        command = load_command_class(get_commands()[name], name)
        if type(command).run_from_argv is BaseCommand.run_from_argv:  # others may parse their arguments differently
            command.create_parser("manage.py", name).parse_args(arguments)
    except CommandError as error:
        return str(error).removeprefix("Error: ")
    except Exception:  # it may need PACKAGES, which only the machines have
        return ""
    return ""


def uncollected_files(root: Path, static_root: str) -> list[str]:
    """Return the static files that the owner keeps in the site's own `static_root`, where collectstatic never looks."""
    collected = Path(static_root).absolute()
    if not static_root or root not in collected.parents or not apps.is_installed("django.contrib.staticfiles"):
        return []
    names = (path.relative_to(collected).as_posix() for path in collected.rglob("[!.]*.*") if path.is_file())
    return [name for name in names if not _DERIVED.search(name) and not finders.find(name)]
