"""The views below MEDIA_URL of a deployed site. They decide who may read an upload."""

import re
from contextlib import suppress
from importlib import import_module
from typing import cast

from django.apps import apps
from django.contrib.auth.decorators import login_not_required, login_required
from django.core.exceptions import PermissionDenied, SuspiciousFileOperation
from django.core.files.storage import FileSystemStorage, default_storage
from django.http import Http404, HttpRequest, HttpResponseRedirect
from django.http.response import HttpResponseBase

from litefs_django.checks.setups import uploads_directory
from litefs_django.checks.storages import media_prefixes
from litefs_django.db import current_request
from litefs_django.deploy.uploads.signed_storage import (
    SignedStorage,
    is_listed,
    is_signed,
    needs_signature,
    public_uploads,
    requires_login,
    signed_version,
)
from litefs_django.files import shared_reads
from litefs_django.files.names import looks_like_page
from litefs_django.files.views import serve, serve_from_disk
from litefs_django.forwarding.routing import serves_uploads


def has_signatures() -> bool:
    """Return True if the default storage signs its URLs."""
    return isinstance(default_storage, SignedStorage) and getattr(default_storage, "is_signed", True)


def _signed_storage() -> SignedStorage:
    return cast(SignedStorage, default_storage)


@serves_uploads
def uploaded_file(request: HttpRequest, name: str = "") -> HttpResponseBase:
    """Serve a public file, or any file to a superuser.

    `name` has a default because, for a page that it lacks, django CMS calls the next view without arguments.
    """
    if (_is_public(name) or _is_opened_by_superuser(request)) and not _is_of_private_storage(name):
        return _serve(request, name)
    if has_signatures() and looks_like_page(name) and not _is_stored(name):
        raise Http404  # the middleware of flatpages and of redirects acts only on this status
    raise PermissionDenied("The URL has no valid signature, and PUBLIC_UPLOADS does not list the file.")


def _is_opened_by_superuser(request: HttpRequest) -> bool:
    """Return True if a superuser opens the file itself.

    A picture in a page must fail for the owner, too. Otherwise, only visitors would see that it is broken.
    """
    is_embedded = request.headers.get("Sec-Fetch-Dest", "document") not in ("document", "empty")
    return not is_embedded and getattr(getattr(request, "user", None), "is_superuser", False)


@serves_uploads
@login_not_required
def signed_file(request: HttpRequest, name: str = "") -> HttpResponseBase:
    """Serve a file to anyone with its signature, which also replaces the login of LoginRequiredMiddleware."""
    version = signed_version(name, request.GET.get("signature", ""))
    if version is None:
        return (login_required(uploaded_file) if requires_login() else uploaded_file)(request, name)
    if version:
        # A replica may still have an earlier file. This waits for the URL's, but only for a moment.
        _require_version(name, version)
        if shared_reads.has_backlog():
            current_request.leave_to_primary("This node may lack the file of the URL.")
    response = _serve(request, name)
    _require_version(name, version)  # the file may have been replaced before its content was chosen
    return response


def _require_version(name: str, version: int) -> None:
    if needs_signature(name) and version != _signed_storage().version(name):
        raise Http404("The file of this URL has been replaced.")


def _has_signature(request: HttpRequest, name: str) -> bool:
    return is_signed(name, request.GET.get("signature", ""))


def _serve(request: HttpRequest, name: str) -> HttpResponseBase:
    if "//" in name and has_signatures() and not _is_stored(name) and not _signed_storage().is_marked(name):
        # Redirect, because a view of the site may guard the real name. Sign only a name that is stored as it is.
        real_name = re.sub("/+", "/", name)
        if _is_stored(real_name):
            url = default_storage.url(real_name)
            # A signature replaces the login, so only a visitor who has one gets another.
            return HttpResponseRedirect(url if _has_signature(request, name) else url.partition("?")[0])
    if isinstance(default_storage, FileSystemStorage):
        return serve_from_disk(request, name)
    return serve(request, name)


def _is_stored(name: str) -> bool:
    with suppress(SuspiciousFileOperation, ValueError):  # no file on a disk can have this name
        return _signed_storage().has_file(name)
    return False


def _is_of_private_storage(name: str) -> bool:
    """Return True if the file is in the directory of another storage, whose URLs do not lead here.

    An entry of PUBLIC_UPLOADS for a parent does not publish that directory.
    """
    if uploads_directory() is None:
        return False
    named = public_uploads()
    matching = [] if isinstance(named, bool) else [entry for entry in named if name.startswith(entry)]
    for prefix, is_served in media_prefixes().items():
        is_published = is_served or any(entry.startswith(prefix) for entry in matching)
        if name.startswith(prefix) and not is_published:
            return True
    return False


def _is_public(name: str) -> bool:
    has_list = not isinstance(public_uploads(), bool)
    return is_listed(name) or (has_list and not has_signatures() and _is_rendition(name))


def _is_rendition(name: str) -> bool:
    """Return True for one of the resized images that Wagtail's pages show. Other files may share their directory."""
    if not apps.is_installed("wagtail.images"):
        return False
    model = import_module("wagtail.images").get_image_model().get_rendition_model()
    return bool(model.objects.filter(file=name).exists())
