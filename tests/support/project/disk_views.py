"""Views that were written for uploads on a disk."""

import os
from pathlib import Path
from typing import IO, cast

from django.conf import settings
from django.core.files.base import File
from django.core.files.storage import default_storage
from django.db import transaction
from django.http import FileResponse, Http404, HttpRequest, HttpResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt

from tests.support.project.models import Tag


@csrf_exempt
def upload(request: HttpRequest) -> HttpResponse:
    """Store the body, and a row with its name."""
    name = default_storage.save(request.GET["name"], File(cast(IO[bytes], request)))
    Tag.objects.create(name=name)
    return HttpResponse(name)


@csrf_exempt
@transaction.atomic
def change(request: HttpRequest, name: str) -> HttpResponse:
    """Change a file at its path, while holding the writer lock."""
    Tag.objects.create(name=f"changed {name} {os.urandom(4).hex()}")
    Path(default_storage.path(name)).write_bytes(request.body)
    return HttpResponse()


def note(request: HttpRequest, name: str) -> HttpResponse:
    """Write only a file, in a GET request. The response names the node."""
    Path(settings.MEDIA_ROOT, name).write_text(request.GET["text"])
    return HttpResponse(settings.LITEFS["NODE"])


def show(request: HttpRequest, name: str) -> FileResponse:
    try:
        return FileResponse(default_storage.open(name))
    except FileNotFoundError:
        raise Http404 from None


def count(request: HttpRequest) -> HttpResponse:
    """Look for files, as a page with thumbnails does."""
    return HttpResponse(str(sum(map(default_storage.exists, request.GET.getlist("name")))))


urlpatterns = [
    path("upload/", upload),
    path("change/<path:name>", change),
    path("note/<path:name>", note),
    path("show/<path:name>", show),
    path("count/", count),
]
