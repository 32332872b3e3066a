"""Findings that need the site's models, URLs and templates. They run in the copy of the release."""

from __future__ import annotations

import ast
import json
import os
import re
import warnings
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from django.apps import apps
from django.conf import settings
from django.contrib.staticfiles import finders
from django.core.exceptions import ImproperlyConfigured, SuspiciousOperation
from django.core.files.storage import FileSystemStorage, default_storage, storages
from django.db.models import FileField
from django.template import engines
from django.urls import Resolver404, resolve
from django.utils.module_loading import import_string
from django.views import static

from litefs_django.deploy.configuration import DeploySettings
from litefs_django.deploy.review.findings import Finding, listing

_STATIC_TAG = re.compile(r"""(?:\{%\s*static\s+|\{\{\s*static\()["']/?([^"'{}?#]+\.\w+)["']\s*(?:%\}|\)|as\b)""")
_COMMENT = re.compile(r"\{#.*?#\}|(?s:<!--.*?-->|\{%\s*comment.*?endcomment\s*%\})")
_MEDIA_ROOT = r"\bsettings\.MEDIA_ROOT\b"
_NOT_SERVING = re.compile(r"(^|/)(tests?|migrations|docs|conftest)\b|(^|/)test_|settings")


def stores_uploads() -> bool:
    """Return True if the default storage is in the database."""
    with suppress(AttributeError, ImportError, KeyError):  # BACKEND may be a function
        classes = import_string(settings.STORAGES["default"]["BACKEND"]).__mro__
        return any(each.__module__ == "litefs_django.files.storage" for each in classes)
    return False


def _upload_fields() -> dict[str, FileField]:
    """Return the fields that use the default storage, by label."""
    return {
        str(field): field
        for model in apps.get_models()
        for field in model._meta.local_fields
        if isinstance(field, FileField) and (field.storage is default_storage or field.storage is storages["default"])
    }


def _upload_prefix(field: FileField) -> str:
    """Return the directory of all files of a field, with a slash; "" if it is unknown."""
    directory = "" if callable(field.upload_to) else f"{field.upload_to}/".partition("%")[0].rpartition("/")[0]
    return f"{directory.rstrip('/')}/" if directory else ""


def _likely_prefix(field: FileField) -> str:
    """Like `_upload_prefix`, but also try a function. Its first directory counts if it looks like a fixed name."""
    with suppress(Exception):  # the function may need a saved instance
        if callable(field.upload_to):
            found = re.match(r"(?![^/]*None)[A-Za-z_-]+/", str(field.upload_to(field.model(), "a.png")))
            return found[0] if found else ""
    return _upload_prefix(field)


def field_directories() -> Iterator[Path]:
    """Yield the directory of each field whose files are on the disk."""
    for model in apps.get_models():
        for field in model._meta.local_fields:
            if isinstance(field, FileField) and isinstance(field.storage, FileSystemStorage):
                yield Path(field.storage.location, _upload_prefix(field))


def check_uploads(root: Path, deploy: DeploySettings, file: str) -> Iterator[Finding]:
    """`root` is the deployed directory, and `file` the name of the deployment's settings file."""
    if stores_uploads():
        yield from _check_paths(root, deploy, file)
    if not hasattr(settings, "SITE_URLCONF"):
        return
    public = ("",) if deploy.public_uploads is True else tuple(deploy.public_uploads or ())
    fields = _upload_fields()
    if deploy.public_uploads is not False:  # the renditions of Wagtail are public
        fields = {label: field for label, field in fields.items() if not hasattr(field.model, "filter_spec")}
    prefixes = {label: _likely_prefix(field) for label, field in fields.items()}
    if apps.is_installed("wagtail.documents"):
        yield from _check_documents("documents/".startswith(public), file)
    elif deploy.public_uploads is True:
        hint = f'If some are private, list the public directories in "PUBLIC_UPLOADS" in {file}, like ["avatars/"].'
        yield Finding("W109", "Everyone who has the URL of an uploaded file can read it.", hint)
    hidden = {label: prefix for label, prefix in prefixes.items() if not prefix.startswith(public)}
    defaults = (field.default for field in fields.values() if field.default and isinstance(field.default, str))
    hidden |= {f"{name} (a field's default)": "" for name in defaults if not name.startswith(public)}
    if hidden or (settings.MEDIA_ROOT and not public and not _upload_fields()):
        names = listing(f"{label} ({prefix})" if prefix else label for label, prefix in hidden.items())
        uploads = f"these uploads: {names}" if names else "uploads"
        message = f"Under MEDIA_URL, only superusers can read {uploads}. The site's own views can serve them."
        if deploy.public_uploads is not False and apps.is_installed("wagtail.images"):
            message += " Pages show Wagtail's resized images, which are public."
        line = f'LITEFS_DEPLOY["PUBLIC_UPLOADS"] = {json.dumps([*public, "DIRECTORY/"])}  # or True, for all'
        yield Finding(
            "W110", message, f"To make a file or a directory of uploads or thumbnails public, add to {file}:", [line]
        )


def _check_documents(are_public: bool, file: str) -> Iterator[Finding]:
    line = 'WAGTAILDOCS_SERVE_METHOD = "serve_view"'
    if are_public:
        message = "Everyone can read Wagtail's documents under MEDIA_URL, also the private ones."
        yield Finding("W111", message, f"Add to {file}:", ['LITEFS_DEPLOY["PUBLIC_UPLOADS"] = []', line])
    elif stores_uploads() and getattr(settings, "WAGTAILDOCS_SERVE_METHOD", None) != "serve_view":
        message = "Wagtail redirects to MEDIA_URL for documents, where visitors cannot read them."
        yield Finding("E121", message, f"Add to {file}:", [line])


def _check_paths(root: Path, deploy: DeploySettings, file: str) -> Iterator[Finding]:
    """Find code that looks for uploads on the disk."""
    owners = "|".join([r"\w*storage", *(field.name for field in _upload_fields().values())])
    pattern = re.compile(rf"\b({owners})\.path\b|{_MEDIA_ROOT}")
    sources = (path for path in root.rglob("*.py") if not _NOT_SERVING.search(path.relative_to(root).as_posix()))
    places = [f"{os.path.relpath(path)}:{line}" for path in sources for line in _lines_with(pattern, path)]
    if places := [*places, *_packages_with_paths(root)]:
        is_inside = root in Path(settings.MEDIA_ROOT).absolute().parents and settings.MEDIA_ROOT
        directory = json.dumps(os.path.relpath(settings.MEDIA_ROOT) if is_inside else "media")
        lines = [
            *([] if is_inside else [f"MEDIA_ROOT = os.path.abspath({directory})"]),
            'STORAGES["default"] = {"BACKEND": "django.core.files.storage.FileSystemStorage"}',
            f'LITEFS_DEPLOY.setdefault("DIRECTORIES", []).append({directory})',
        ]
        hint = (
            "Use file.open() instead of file.path. Or keep uploads on the disk (one machine only, no backup). On a "
            f"running site, they are then missing until you run --manage litefs_files export {directory}. For the "
            f"disk, add to {file}:"
        )
        yield Finding(
            "E122", f"Uploads are in the database, but this code opens them by path: {listing(places)}.", hint, lines
        )
    with suppress(Resolver404, ImproperlyConfigured):
        url = default_storage.url("a/b.png")
        if resolve(url).func is static.serve:
            message = "Uploads are in the database, but the site's URLs serve MEDIA_URL from the disk."
            hint = f'Put that URL under "if settings.DEBUG:". If all uploads are for everyone, add to {file}:'
            yield Finding("E121", message, hint, ['LITEFS_DEPLOY["PUBLIC_UPLOADS"] = True'])
        elif _upload_fields() and resolve(url).func is _view_of("/any/other/a/b.png"):
            message = f"The site's URL {resolve(url).route!r} matches all paths, and so hides the uploads."
            hint = f'Exclude MEDIA_URL from it, like re_path(r"^(?!{url.removesuffix("a/b.png")[1:]})", ...).'
            yield Finding("E121", message, hint)
        elif settings.STATIC_URL and settings.STATIC_URL != "/" and url.startswith(settings.STATIC_URL):
            message = "MEDIA_URL is below STATIC_URL, where the machines serve only static files."
            yield Finding("E121", message, f"Add to {file}:", ['MEDIA_URL = "/media/"'])


def _packages_with_paths(root: Path) -> Iterator[str]:
    """Yield the views of other apps that use MEDIA_ROOT. Their other code often has it only as a default."""
    for app in apps.get_app_configs():
        path = Path(app.path, "views.py")
        if path.is_file() and root not in path.parents and not app.name.startswith("litefs_django"):
            yield from (f"{app.name}/views.py:{line}" for line in _lines_with(re.compile(_MEDIA_ROOT), path))


def _view_of(path: str) -> object:
    with suppress(Resolver404):
        return resolve(path).func
    return None


def _lines_with(pattern: re.Pattern[str], path: Path) -> Iterator[int]:
    """Yield the lines with such an attribute, except as the `document_root` of a URL."""
    text = path.read_text("utf-8-sig", "replace")
    with suppress(SyntaxError, ValueError), warnings.catch_warnings(action="ignore"):
        for node in ast.walk(ast.parse(text)) if pattern.search(text) else ():
            if isinstance(node, ast.Attribute) and pattern.search(ast.unparse(node)):
                is_url = "document_root" in text.split("\n")[node.lineno - 1] and "urlpatterns" in text
                yield from () if is_url else [node.lineno]


def missing_assets(root: Path, static_root: str) -> dict[str, str]:
    """Return the static files that collectstatic does not find, each with its user.

    These are files that the project's templates name, and those that the owner keeps in the site's own `static_root`.
    """
    if not apps.is_installed("django.contrib.staticfiles"):
        return {}
    used = {}
    if static_root and root in (collected := Path(static_root).absolute()).parents:
        names = (path.relative_to(collected).as_posix() for path in collected.rglob("[!.]*.*") if path.is_file())
        is_derived = re.compile(r"^(admin|CACHE)/|\.[0-9a-f]{12}\.|\.(gz|br|md)$|^staticfiles\.json").search
        used = {name: "STATIC_ROOT" for name in names if not is_derived(name)}
    for directory in {Path(each).absolute() for engine in engines.all() for each in engine.template_dirs}:
        for path in sorted(filter(Path.is_file, directory.rglob("*.htm*"))) if directory.is_relative_to(root) else ():
            text = _COMMENT.sub("", path.read_text("utf-8", "replace"))
            used |= dict.fromkeys(_STATIC_TAG.findall(text), path.relative_to(directory).as_posix())
    return {name: user for name, user in used.items() if not _is_found(name)}


def _is_found(name: str) -> bool:
    with suppress(SuspiciousOperation):
        return bool(finders.find(name))
    return True
