"""The settings of a deployed site in this process, and that site's own URLs."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from django.core.files.storage import Storage
from django.db import models
from django.forms import ModelForm, modelform_factory
from django.http import HttpRequest, HttpResponse
from django.test import Client, override_settings
from django.test.utils import isolate_apps
from django.urls import path

from litefs_django.deploy.node_settings import SHARED_STORAGE
from litefs_django.files.static import serve

URLCONF = "litefs_django.files.deployed_urls"


def page(text: str) -> Callable[..., HttpResponse]:
    return lambda request, **kwargs: HttpResponse(text)


urlpatterns = [
    path("media/own/<name>", page("guard")),
    path("media/unguarded/<path:path>", serve),
    path("<section>/feed.xml", page("feed")),
    path("<section>/app/<path:rest>", page("application")),
    path("<section>/press/", page("page")),
]


def set_urlconf(get_response: Callable[[HttpRequest], HttpResponse]) -> Callable[[HttpRequest], HttpResponse]:
    def middleware(request: Any) -> HttpResponse:
        request.urlconf = __name__
        return get_response(request)

    return middleware


@contextmanager
def deployed(directory: Path) -> Iterator[None]:
    settings = override_settings(
        ROOT_URLCONF=URLCONF,
        SITE_URLCONF=__name__,
        STORAGES={"default": {"BACKEND": SHARED_STORAGE}},
        MEDIA_URL="/media/",
        LITEFS_SHARES_MEDIA_ROOT=False,  # it is a plain directory here
        MEDIA_ROOT=directory / "media",
        MIDDLEWARE=["django.middleware.common.CommonMiddleware"],
        LITEFS_DEPLOY={"DOMAINS": ["site.test", "files.site.test"], "PUBLIC_UPLOADS": ["public/"]},
    )
    try:
        with settings:
            yield
    finally:
        sys.modules.pop(URLCONF, None)


def download(url: str) -> bytes | int:
    """Return the content, or the status of an error."""
    response = Client().get(url, follow=True)
    return response.getvalue() if response.status_code == 200 else response.status_code


def form_for(storage: Storage, upload_to: str) -> type[ModelForm[Any]]:
    """Return a form with a file and a required title. Its model has no table."""
    with isolate_apps("tests.support.project"):

        class Paper(models.Model):
            title = models.TextField()
            file = models.FileField(storage=storage, upload_to=upload_to)

            class Meta:
                app_label = "project"

            def __str__(self) -> str:
                return str(self.title)

    return modelform_factory(Paper, fields=["title", "file"])
