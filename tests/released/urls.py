"""The URLs of a frozen site that has uploads."""

from django.urls import path

from litefs_django.files.views import serve
from tests.support.project import visits

urlpatterns = [*visits.urlpatterns, path("uploads/<path:name>", serve, name="media-file")]
