"""The view: it saves a row and a task in one transaction."""

from django.contrib.auth.models import Group
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.urls import path

from tests.benchmarks.queues_site.tasks import enqueue


@transaction.atomic
def save(request: HttpRequest) -> HttpResponse:
    group = Group.objects.create(name=request.body.decode())
    enqueue(group.name)
    return HttpResponse()


urlpatterns = [path("", save)]
