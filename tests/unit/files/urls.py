from django.contrib.auth.decorators import login_required
from django.urls import path

from litefs_django.files.views import serve

urlpatterns = [
    path("media/<path:name>", serve, name="media-file"),
    path("private/<path:name>", login_required(serve)),
]
