"""Views that cache articles, with and without a version in the key."""

import time
from functools import partial
from uuid import uuid4

from django.core.cache import caches
from django.core.cache.utils import make_template_fragment_key
from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.urls import path

from tests.benchmarks.models import Article

ON_A_PAGE = 10


def make_key(pk: int, *, has_version: bool) -> str:
    if not has_version:
        return f"article:{pk}"
    return make_template_fragment_key("article", Article.objects.filter(pk=pk).values_list("pk", "updated"))


def create(request: HttpRequest) -> JsonResponse:
    """Create articles. Return their primary keys."""
    articles = [Article(text="new") for _ in range(int(request.GET["count"]))]
    return JsonResponse({"pks": [article.pk for article in Article.objects.bulk_create(articles)]})


def change(request: HttpRequest, cache: str, has_version: int, pk: int) -> JsonResponse:
    """Change the articles of a page, each in its own transaction.

    Without a version in the key, delete the article's entry once the change is committed.
    """
    for each in range(pk, pk + ON_A_PAGE):
        with transaction.atomic():
            Article(pk=each, text=uuid4().hex).save(force_update=True)
            if not has_version:
                transaction.on_commit(partial(caches[cache].delete, make_key(each, has_version=False)))
    return JsonResponse({})


def read(request: HttpRequest, cache: str, has_version: int, pk: int) -> JsonResponse:
    """Read the articles of a page, each from its own entry in the cache."""
    for each in range(pk, pk + ON_A_PAGE):
        key = make_key(each, has_version=bool(has_version))
        caches[cache].get_or_set(key, partial(_render, each), 3600)
    return JsonResponse({})


def _render(pk: int) -> str:
    """Take as long as work whose result is worth caching."""
    text = Article.objects.get(pk=pk).text
    time.sleep(0.01)
    return text


def compare(request: HttpRequest, cache: str, has_version: int, pk: int) -> JsonResponse:
    """Compare the entries of articles, from this one on, with the database."""
    found: dict[str, list[int]] = {"old": [], "right": []}
    for article in Article.objects.filter(pk__gte=pk):
        text = caches[cache].get(make_key(article.pk, has_version=bool(has_version)))
        if text is not None:
            found["right" if text == article.text else "old"].append(article.pk)
    return JsonResponse(found)


urlpatterns = [
    path("create/", create),
    path("change/<cache>/<int:has_version>/<int:pk>/", change),
    path("read/<cache>/<int:has_version>/<int:pk>/", read),
    path("compare/<cache>/<int:has_version>/<int:pk>/", compare),
]
