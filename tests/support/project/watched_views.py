"""Views that use all of Django that litefs_django extends. They also work without that package."""

from pathlib import Path

from django.core.cache import cache
from django.core.files.storage import storages
from django.core.mail import send_mail
from django.db import transaction
from django.http import FileResponse, HttpRequest, JsonResponse
from django.urls import path

from tests.support import stdlib_watch
from tests.support.project.models import Tag


def read(request: HttpRequest) -> JsonResponse:
    return JsonResponse({"tags": Tag.objects.count()})


@transaction.atomic
def write(request: HttpRequest) -> JsonResponse:
    cache.set("tags", Tag.objects.count())
    send_mail("Subject", "Text", "a@example.com", ["b@example.com"])
    request.session["tag"] = Tag.objects.create(name="watched").pk
    transaction.on_commit(cache.clear)
    return JsonResponse({})


def upload(request: HttpRequest, alias: str) -> JsonResponse:
    storage = storages[alias]
    name = storage.save(f"{alias}.txt", request.FILES["file"])
    return JsonResponse({"name": name, "url": storage.url(name)})


def download(request: HttpRequest, alias: str, name: str) -> FileResponse:
    try:
        return FileResponse(Path(storages[alias].path(name)).open("rb"))
    except NotImplementedError:
        return FileResponse(storages[alias].open(name))


def changes(request: HttpRequest) -> JsonResponse:
    return JsonResponse({"changes": stdlib_watch.changes()})


urlpatterns = [
    path("read/", read),
    path("write/", write),
    path("upload/<alias>/", upload),
    path("download/<alias>/<name>", download),
    path("changes/", changes),
]
