"""Which hooks and mails a request repeats when it starts again. With a cluster: test_request_cycle.py."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from email.mime.text import MIMEText
from typing import Any
from unittest.mock import Mock

import pytest
from django.contrib import messages
from django.contrib.messages.storage.cookie import CookieStorage
from django.contrib.sessions.backends.db import SessionStore
from django.core.mail import EmailMessage
from django.core.mail.backends import locmem
from django.http import HttpRequest
from litefs_django.db.backends.sqlite3.commit_hooks import run_once
from litefs_django.db.side_effects import SideEffects

from litefs_django.db.current_request import RequestState
from litefs_django.forwarding import sent_mail
from tests.unit.contracts import covers


@contextmanager
def attempt(effects: SideEffects) -> Iterator[RequestState]:
    request: Any = HttpRequest()
    request.session = SessionStore()
    request._messages = CookieStorage(request)
    sent_mail.track()
    effects.begin_attempt()
    with RequestState(request).as_current() as state:
        state.side_effects = effects
        yield state


def mail() -> EmailMessage:
    message = EmailMessage("Your order", "text", to=["ann@example.com"])
    message.attachments.append(MIMEText("invoice"))
    return message


def test_a_hook_that_has_failed_runs_again() -> None:
    """A log handler forwards the request after its 500. The primary must not answer 200 without the hook."""
    effects = SideEffects()
    for _ in range(2):
        with attempt(effects), pytest.raises(ZeroDivisionError):
            run_once(lambda: 1 / 0)()


@covers("request._messages", "storage._queued_messages")
def test_a_hook_that_changes_the_session_or_the_messages_runs_again() -> None:
    def view(request: Any) -> None:
        run_once(lambda: request.session.update({"paid": True}))()
        run_once(lambda: messages.success(request, "Paid"))()
        assert request.session.get("paid")
        assert len(request._messages) == 1

    effects = SideEffects()
    for _ in range(2):
        with attempt(effects) as state:
            view(state.request)


@covers("backend.send_messages", "BaseEmailBackend.__init_subclass__")
def test_each_way_to_send_a_mail(mailoutbox: list[EmailMessage]) -> None:
    sent_mail.track()
    calls = Mock()

    class ImportedLater(locmem.EmailBackend):
        def send_messages(self, messages: Any) -> int:
            calls()
            return super().send_messages(messages)

    effects = SideEffects()
    for _ in range(2):
        with attempt(effects):
            assert ImportedLater(alias="later").send_messages(mail() for _ in range(2)) == 2
            assert locmem.EmailBackend(alias="earlier").send_messages([mail()]) == 1
    assert (len(mailoutbox), calls.call_count) == (3, 1)


def test_a_mail_with_other_values_for_its_template(mailoutbox: list[EmailMessage]) -> None:
    """With django-anymail, the provider renders the text."""
    effects = SideEffects()
    for number, code in enumerate("ABB"):
        message: Any = EmailMessage(to=["ann@example.com"], headers={"Message-ID": str(number)})
        message.merge_data = {"ann@example.com": {"code": code}}
        message.context = {"mail": message}
        with attempt(effects):
            locmem.EmailBackend(alias="any").send_messages([message])
    assert len(mailoutbox) == 2


def test_a_stopped_attempt_sends_no_mail(mailoutbox: list[EmailMessage]) -> None:
    """Its `finally` blocks and the rest of its middleware still run."""
    with attempt(SideEffects()) as state:
        state.stop_for_side_effect()
        locmem.EmailBackend(alias="any").send_messages([mail()])
    assert not mailoutbox


def test_nothing_is_deferred_after_a_commit() -> None:
    """A replica that redirects has written to PostgreSQL, so the request cannot start again."""
    hook = Mock()
    redirected = SideEffects()
    redirected.can_travel = False
    with attempt(redirected) as state:
        state.defers_side_effects = state.has_written = True
        run_once(hook)()
    assert hook.called
    assert not state.is_stopped()
