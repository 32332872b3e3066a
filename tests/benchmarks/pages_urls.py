"""The example's page with 2 queries, and the same page with 20, also in a transaction."""

from __future__ import annotations

from django.core.paginator import Paginator
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.urls import path

from board import views
from board.forms import MessageForm
from board.models import Message
from board_site.urls import urlpatterns as board_urls


def many_queries(request: HttpRequest) -> HttpResponse:
    """Load the author of each of 18 messages with a query of its own."""
    page = Paginator(Message.objects.all(), 18).get_page(1)
    return render(request, "board/message_list.html", {"page": page, "form": MessageForm()})


urlpatterns = [
    path("2/", views.message_list),
    path("20/", many_queries),
    path("20-ATOMIC_REQUESTS/", many_queries),
    path("20-atomic/", transaction.atomic(many_queries)),
    *board_urls,
]
