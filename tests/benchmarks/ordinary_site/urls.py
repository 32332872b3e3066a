from django import forms
from django.contrib import messages
from django.contrib.auth.decorators import login_required
from django.db import transaction
from django.db.models import F
from django.http import HttpRequest, HttpResponse, HttpResponseBadRequest, JsonResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.urls import path

from tests.benchmarks.ordinary_site.models import Article, Comment, Like
from tests.benchmarks.site_visitors import COMMENTS


class CommentForm(forms.Form):
    text = forms.CharField(max_length=1000)


def show_article(request: HttpRequest, pk: int) -> HttpResponse:
    """Make 20 queries: the session, the user, the article, its author, 15 comments, and the author of each."""
    article = get_object_or_404(Article, pk=pk)
    comments = Comment.objects.filter(article=article).order_by("pk")[:COMMENTS]
    return render(request, "article.html", {"article": article, "comments": comments, "form": CommentForm()})


@login_required
def add_comment(request: HttpRequest, pk: int) -> HttpResponse:
    article = get_object_or_404(Article, pk=pk)
    form = CommentForm(request.POST)
    if not form.is_valid():
        return HttpResponseBadRequest()
    with transaction.atomic():
        comment = Comment.objects.create(article=article, author=request.user, text=form.cleaned_data["text"])
        Article.objects.filter(pk=pk).update(comment_count=F("comment_count") + 1)
    messages.success(request, "Thank you.")
    return redirect("comment", comment.pk)


def show_comment(request: HttpRequest, pk: int) -> HttpResponse:
    comment = get_object_or_404(Comment.objects.select_related("article", "author"), pk=pk)
    return render(request, "comment.html", {"comment": comment})


def add_like(request: HttpRequest, pk: int) -> HttpResponse:
    like = Like.objects.create(article_id=pk, token=request.POST["token"])
    return JsonResponse({"token": like.token})


urlpatterns = [
    path("articles/<int:pk>/", show_article, name="article"),
    path("articles/<int:pk>/comment/", add_comment, name="add_comment"),
    path("articles/<int:pk>/like/", add_like),
    path("comments/<int:pk>/", show_comment, name="comment"),
]
