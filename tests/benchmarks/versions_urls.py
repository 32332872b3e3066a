"""A page that does little else than its queries, beside the views for `Visitor`."""

from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.urls import path

import litefs_django
from tests.support.project import visits
from tests.support.project.models import Tag


def page(request: HttpRequest, queries: int = 10) -> JsonResponse:
    names = [tag.name for number in range(queries) for tag in Tag.objects.filter(pk=number + 1)]
    return JsonResponse({"names": names, "package": litefs_django.__path__[0]})


urlpatterns = [
    path("page/", page),
    path("long/", page, {"queries": 20}),
    path("reads/", page, {"queries": 20}),
    path("atomic/", transaction.atomic(page)),
    path("atomic-tag/", transaction.atomic(visits.tag)),
    *visits.urlpatterns,
]
