"""The project's URLs, and views with @reads. They are apart, because one such view turns the position cookie on."""

from asgiref.sync import sync_to_async
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.utils.decorators import method_decorator
from django.views import View
from django.views.decorators.csrf import csrf_exempt

from litefs_django.decorators import reads
from tests.support.project import urls
from tests.support.project.views import report, told


@method_decorator(csrf_exempt, name="dispatch")
@reads
class Search(View):
    def post(self, request: HttpRequest) -> JsonResponse:
        return told(request)


@csrf_exempt
@reads
def search(request: HttpRequest) -> JsonResponse:
    return told(request)


@csrf_exempt
@reads
async def asearch(request: HttpRequest) -> JsonResponse:
    return await sync_to_async(told)(request)


urlpatterns = [
    path("search/", search),
    path("asearch/", asearch),
    path("search-class/", Search.as_view()),
    path("report/", reads(report)),
    *urls.urlpatterns,
]
