"""Finds the line of the site's code that has caused the current call."""

from __future__ import annotations

import os
import sys
import traceback
from types import FrameType

from django.apps import apps

# These call the site's code, so the frames above them are not the cause.
_CALLERS = ("django.core.handlers.", "django.core.management.", "django.db.migrations.", "importlib.")
# These use files that are not uploads, wherever they are.
_OTHER_FILES = (
    "django.contrib.staticfiles.",
    "django.core.cache.",
    "django.template.loaders.",
    "litefs_django.checks.local_data_scan.",
    "litefs_django.deploy.local.",
    "litefs_django.deploy.review.",
    "litefs_django.files.",
    "logging.",
    "whitenoise.",
)


def calling_line() -> str:
    """Return a place like "shop/views.py:12", or "" if the site is not the cause.

    Prefer the project and its apps to a library that they call.
    """
    library = ""
    for frame, _ in traceback.walk_stack(sys._getframe(1)):
        module = str(frame.f_globals.get("__name__"))
        package = module.partition(".")[0]
        if f"{module}.".startswith(_OTHER_FILES):
            return ""
        if f"{module}.".startswith(_CALLERS):
            break
        if _is_python_or_own(frame):
            continue
        if frame.f_code.co_filename.startswith("<"):  # the owner, in a shell
            return ""
        if package != "django" and (_is_in_project(frame.f_code.co_filename) or apps.get_containing_app_config(module)):
            return _describe(frame, module)
        library = library or _describe(frame, module)
    return library


def is_removing_directories() -> bool:
    """Return True if the calling function tidies up empty directories, as django-wiki does after a deletion."""
    for frame, _ in traceback.walk_stack(sys._getframe(1)):
        if not _is_python_or_own(frame):
            return not {"rmdir", "removedirs"}.isdisjoint(frame.f_code.co_names)
    return False


def _is_python_or_own(frame: FrameType) -> bool:
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    return package == "litefs_django" or package in sys.stdlib_module_names


def _is_in_project(file: str) -> bool:
    return file.startswith(f"{os.getcwd()}/") and "/site-packages/" not in file


def _describe(frame: FrameType, module: str) -> str:
    return f"{short_path(frame.f_code.co_filename, module)}:{frame.f_lineno}"


def short_path(file: str, module: str) -> str:
    """Return the path of a module's file from its top package on, which is the same in each release."""
    depth = module.count(".") + (2 if file.endswith("/__init__.py") else 1)
    return "/".join(file.split("/")[-depth:])
