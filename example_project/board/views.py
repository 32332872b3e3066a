"""Views of the message board."""

from django.contrib.auth import login
from django.contrib.auth.decorators import login_required
from django.contrib.auth.forms import UserCreationForm
from django.core.paginator import Paginator
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.views.decorators.http import require_safe

from board.forms import MessageForm
from board.models import Message

MESSAGES_PER_PAGE = 10


@require_safe
def message_list(request: HttpRequest) -> HttpResponse:
    messages = Message.objects.select_related("author")
    page = Paginator(messages, MESSAGES_PER_PAGE).get_page(request.GET.get("page"))
    return render(request, "board/message_list.html", {"page": page, "form": MessageForm()})


@login_required
def message_create(request: HttpRequest) -> HttpResponse:
    assert request.user.is_authenticated
    form = MessageForm(request.POST or None, request.FILES or None, instance=Message(author=request.user))
    if request.method == "POST" and form.is_valid():
        form.save()
        return redirect("message-list")
    return render(request, "board/message_form.html", {"form": form})


@login_required
def message_delete(request: HttpRequest, pk: int) -> HttpResponse:
    assert request.user.is_authenticated
    message = get_object_or_404(Message, pk=pk, author=request.user)
    if request.method == "POST":
        message.delete()
        return redirect("message-list")
    return render(request, "board/message_confirm_delete.html", {"message": message})


def sign_up(request: HttpRequest) -> HttpResponse:
    form = UserCreationForm(request.POST or None)
    if request.method == "POST" and form.is_valid():
        login(request, form.save())
        return redirect("message-list")
    return render(request, "registration/signup.html", {"form": form})
