"""The view of the test site with two databases."""

from django.http import HttpRequest, JsonResponse
from django.urls import path

from tests.support.project import visits as views
from tests.support.project.models import Tag


def write(request: HttpRequest) -> JsonResponse:
    """Create a tag in both databases."""
    response: JsonResponse = views.tag(request)
    Tag.objects.using("second").create(name=request.GET["name"])
    return response


urlpatterns = [path("tag/", write), *views.urlpatterns]
handler500 = views.server_error
